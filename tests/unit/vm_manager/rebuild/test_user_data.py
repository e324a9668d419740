"""The hourly job in a VM that someone is working on, and the mounts of a new VM's setup script."""

from pathlib import Path

from homelab.context.signs import LeftAlone
from homelab.guest.user_data import restore
from homelab.model import Action
from homelab.model.settings import ScriptSource
from homelab.planning.schedule.signs import Reason, Sign
from homelab.vm_manager.rebuild import user_data
from unit.builders import node_config, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, TITLE, WITH_DATA_DISK, OneVm, fake_k3s, plan_for


def test_vm_that_is_left_alone_causes_no_warning_and_is_tried_again_by_the_next_run():
    found = vm(WITH_DATA_DISK)
    run = context(OneVm(found))
    k3s = fake_k3s()
    k3s.data_disks.ensure_mounted.side_effect = LeftAlone(NAME, Reason(Sign.CONSOLE, "its console is open"))

    outcomes = [user_data.ensure_hourly_job(run, k3s, plan_for(found), found) for _ in range(2)]

    assert outcomes == [(), ()]
    assert k3s.data_disks.ensure_mounted.call_count == 2


def test_mount_of_a_setup_script_that_fails_in_a_new_vm_is_a_warning(monkeypatch):
    result = restore.RestoredUserData(not_mounted={"/mnt/nas": "access denied by server"})
    monkeypatch.setattr(restore, "read_restore_result", lambda _shell: result)
    found = vm({"tags": "homelab;homelab-unfinished"})
    block = node_config(setup_scripts=(ScriptSource("VM_SETUP_SCRIPT", Path("setup.sh")),))
    run = context(OneVm(found))

    outcomes = user_data.summarize(run, fake_k3s(), plan_for(found, Action.CREATE, config=block), found)

    (warning,) = run.report.warnings
    assert warning.startswith(f"{TITLE} cannot mount /mnt/nas: access denied by server")
    assert "sudo mount -a" in warning
    assert outcomes == ()
