"""Restarts whose rollback is limited or fails, and the restart of a node that is not Ready."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Refused
from homelab.model.downtime import Downtime
from homelab.vm_manager.power.downtime import VmDowntime
from homelab.vm_manager.power.restarter import Restart, VmRestarter
from support.clock import START
from unit.builders import NODE, STOPPED, agent_node, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, TITLE, OneVm, fake_k3s, noted, plan_for, remove_hazards

REFUSAL = Refused("cannot change the VM", "permission denied", status=403)
RESIZE = Downtime(START, old_settings={"memory": "4096", "cores": "2"}, pending={"cores": "4"}, needs_verification=True)


@pytest.fixture(autouse=True)
def no_hazards(monkeypatch):
    remove_hazards(monkeypatch)


def settle(pve):
    """Settle the interrupted restart of the VM, and return the report."""
    run = context(pve)
    k3s = fake_k3s()
    VmRestarter(run, k3s).settle(VmDowntime(run, k3s, NODE, pve.vm()))
    return run.report


def test_interrupted_restart_is_not_rolled_back_to_a_device_that_only_the_notes_name():
    pve = OneVm(
        noted(vm({"hostpci0": "02:00"}, **STOPPED), downtime=Downtime(START, old_settings={"hostpci0": "01:00"}))
    )

    report = settle(pve)

    assert pve.values["hostpci0"] == "02:00"
    assert "keeps its new hostpci0" in report.warnings[0]
    assert report.result.outcomes == ()


def test_pending_changes_that_cannot_be_made_again_after_a_rollback_are_named():
    pve = OneVm(noted(vm(), downtime=RESIZE))

    def write_only_while_off(node, vmid, values, **_):
        if pve.vm().is_running:
            raise REFUSAL
        pve.set_vm(node, vmid, values)

    pve.set_vm_options = write_only_while_off

    report = settle(pve)

    assert (pve.values["memory"], pve.values["cores"], pve.events) == ("4096", "2", ["shutdown", "start"])
    assert report.warnings == (f"the rollback of {TITLE} also undid its pending changes: cores=4",)


def test_vm_that_still_has_its_failed_settings_keeps_the_record_for_the_next_rollback():
    pve = OneVm(vm())

    def verify(_vm):
        pve.request_shutdown = Mock(side_effect=REFUSAL)
        raise NodeFailed("the pods have no network")

    with pytest.raises(NodeFailed, match="the pods have no network; the rollback also failed"):
        VmRestarter(context(pve), fake_k3s()).restart(Restart(plan_for(vm()), {"memory": "4096"}, verify=verify))

    assert pve.vm().is_running
    assert pve.record.downtime.old_settings == {"memory": "8192"}


def test_restart_within_a_repair_does_not_wait_for_a_node_that_was_not_ready():
    pve = OneVm(vm())
    run = context(pve)

    restarted = VmRestarter(run, fake_k3s(agent_node(NAME, is_ready=False))).restart_as_step(plan_for(vm()))

    assert restarted.is_running
    assert (pve.events, pve.record.downtime) == (["shutdown", "start"], None)
    assert run.clock.now() == START
