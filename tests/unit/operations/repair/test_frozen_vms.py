"""When a VM whose guest agent reports frozen file systems is thawed."""

from dataclasses import replace
from unittest.mock import Mock, create_autospec

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.parsers import AgentRefusal
from homelab.clients.write_lock import NoLock
from homelab.errors import TimedOut
from homelab.model import Action, NodePlan, TaskRow, Verdict
from homelab.model.settings import HungVm, Request, StoppedVm
from homelab.operations.repair.frozen_vms import Thaw, thaw_if_due
from homelab.state.journal import Journal
from support.clock import SteppingClock
from unit import contexts
from unit.builders import DAY_S, config, node_facts, vm

LOST = TimedOut("request", "no response")
SNAPSHOT = TaskRow("UPID", "qmsnapshot", "107", "root@pam", start_time=0, end_time=None, exit_status="")
FROZEN = {
    "agent_interfaces.side_effect": AgentRefusal("refused", "disabled"),
    "agent_is_frozen.return_value": True,
    "tasks.return_value": (),
    "is_replicating.return_value": False,
}


def open_context(state_dir, clock, settings, answers):
    usual = contexts.context(Mock(Proxmox, **answers), config=settings, clock=clock, state_dir=state_dir)
    return replace(
        usual, journal=Journal(state_dir / "journal", clock), cluster_lock=create_autospec(usual.cluster_lock)
    )


@pytest.mark.parametrize(
    ("answers", "policy", "expected"),
    [
        ({}, {}, Thaw.DONE),
        ({}, {"stopped_vm": StoppedVm.KEEP}, Thaw.DONE),
        ({}, {"hung_vm": HungVm.REPORT}, Thaw.POSTPONED),
        ({"tasks.return_value": [SNAPSHOT]}, {}, Thaw.POSTPONED),
        ({"tasks.side_effect": LOST}, {}, Thaw.POSTPONED),
        ({"is_replicating.side_effect": [False, True]}, {}, Thaw.POSTPONED),
        ({"is_replicating.side_effect": [True, False]}, {}, Thaw.POSTPONED),
        ({"agent_is_frozen.side_effect": [True, False]}, {}, Thaw.NOT_NEEDED),
        ({"agent_thaw.side_effect": LOST}, {}, Thaw.FAILED),
        ({"agent_thaw.side_effect": LOST, "agent_is_frozen.side_effect": [True, True, False]}, {}, Thaw.DONE),
    ],
)
def test_second_run_thaws_only_a_vm_that_nothing_needs_frozen(tmp_path, answers, policy, expected):
    node = NodePlan(node_facts(Verdict.HEALTHY, vm(uptime_s=DAY_S)), Action.KEEP, "")
    clock = SteppingClock()
    context = open_context(tmp_path, clock, config(**policy), FROZEN | answers)

    assert thaw_if_due(context, node, has_agent_refused=True) is Thaw.POSTPONED
    clock.advance(600)

    assert thaw_if_due(context, node, has_agent_refused=True) is expected
    assert context.pve.agent_thaw.called is (expected in (Thaw.DONE, Thaw.FAILED))


def test_schedule_does_not_thaw_a_vm_on_which_a_task_begins_at_the_last_moment(tmp_path):
    node = NodePlan(node_facts(Verdict.HEALTHY, vm(uptime_s=DAY_S)), Action.KEEP, "")
    clock = SteppingClock()
    context = open_context(tmp_path, clock, config(request=Request(is_unattended=True)), FROZEN)
    thaw_if_due(context, node, has_agent_refused=True)
    clock.advance(600)

    def begin_snapshot(*_):
        context.pve.tasks.return_value = [SNAPSHOT]
        return False

    context.pve.is_replicating.side_effect = begin_snapshot  # the last question about why it is frozen

    assert thaw_if_due(context, node, has_agent_refused=True) is Thaw.POSTPONED
    assert context.result.holds["k3s-vm-pve1"].why == "a Proxmox task is running on it (qmsnapshot)"
    context.pve.agent_thaw.assert_not_called()


@pytest.mark.parametrize(("running_vmid", "expected"), [(100, True), (101, False)])
def test_vm_is_being_replicated_while_its_own_job_has_a_process(running_vmid, expected):
    jobs = [{"id": "100-0", "guest": 100}, {"id": f"{running_vmid}-1", "guest": running_vmid, "pid": 4711}]
    pve = Proxmox({"pve1": Mock(NodeConnection, node="pve1", **{"call.return_value": jobs})}, SteppingClock(), NoLock())

    assert pve.is_replicating("pve1", 100) is expected
