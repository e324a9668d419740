"""The correction of a VM that has never been in service."""

from homelab.model import Action, Verdict
from homelab.model.change import Approval, Change, VmEdit
from homelab.vm_manager.power.correction import apply_corrections
from unit.builders import STOPPED, vm
from unit.vm_manager.one_vm import OneVm, fake_k3s, plan_for, remove_hazards, writing_context


def test_vm_that_is_off_gets_its_corrections_and_stays_off(monkeypatch, tmp_path):
    remove_hazards(monkeypatch)
    found = vm(**STOPPED)
    pve = OneVm(found)
    edit = Change(
        "VM_MEMORY_1", "memory", "8", "4", approval=Approval.PART_OF_ACTION, payload=VmEdit({"memory": "4096"})
    )
    node = plan_for(found, Action.FINISH, Verdict.UNFINISHED)._replace(changes=(edit,))
    run = writing_context(pve, tmp_path)

    corrected = apply_corrections(run, fake_k3s(), node)

    assert (corrected.config.values["memory"], corrected.status.status) == ("4096", "stopped")
    assert run.report.warnings == ()
