"""When a VM that a full storage has paused is resumed, and what its owner is told."""

from unittest.mock import MagicMock, Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import TimedOut
from homelab.health_checker.disruption_hazards import checkpoint
from homelab.model import GIB, TAG_KEEP, Facts, Status, TaskRow, Verdict
from homelab.model.settings import HungVm, Request, StoppedVm
from homelab.operations import runner
from homelab.operations.repair.paused_vms import resume_if_due
from homelab.planning.disruption.hazards import Evidence, Hazard
from homelab.planning.schedule.paused_vm import advise_on_paused_vm
from homelab.report import Report
from support.clock import SteppingClock
from unit.builders import STORAGE, config, k3s_cluster, k3s_node, node_config, node_facts, vm

LOST = TimedOut("request", "no response")
SCHEDULED = Request(is_unattended=True, is_frequent=True)
PAUSED = vm(qmpstatus="io-error")
ROOMY = STORAGE._replace(name=PAUSED.config.system_drive.storage, free_bytes=10 * GIB, total_bytes=100 * GIB)
FULL = ROOMY._replace(free_bytes=0)
CLUSTER = k3s_cluster(k3s_node("k3s-vm-pve1"))


def paused(values=None, **status):
    return node_facts(Verdict.UNKNOWN, vm(values, qmpstatus="io-error", **status))._replace(is_changeable=True)


class Schedule:
    """Runs the step against a Proxmox whose storage has room, and whose VM keeps running once it is resumed."""

    def __init__(self, state_dir):
        self.state_dir = state_dir
        self.clock = SteppingClock()
        self.pve = Mock(Proxmox)
        self.pve.storages.return_value = [ROOMY]
        self.pve.tasks.return_value = ()
        self.pve.vm_status.return_value = vm().status
        self.outcomes = ()

    def run(self, node=None, request=SCHEDULED, *, is_dry_run=False, **policy):
        report = Report()
        context = Mock(Context, pve=self.pve, clock=self.clock, state_dir=self.state_dir, is_dry_run=is_dry_run)
        context.configure_mock(config=config(request=request, **policy), report=report, result=report.result)
        context.interruption = Mock(is_requested=False)
        k3s = MagicMock(**{"observe.return_value": CLUSTER})

        is_resumed = resume_if_due(context, k3s, Facts((node or paused(),), CLUSTER))
        self.outcomes = report.result.outcomes
        return is_resumed


@pytest.fixture
def schedule(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "run_under_lock", lambda _context, work: work())
    for hazard in checkpoint.FINDERS:
        monkeypatch.setitem(checkpoint.FINDERS, hazard, lambda _: ())
    return Schedule(tmp_path)


@pytest.mark.parametrize(
    "node",
    [
        paused(),
        paused(lock="backup"),
        paused({"unused0": "full:vm-107-disk-5", "ide0": "full:iso/rescue.iso,media=cdrom", "scsi3": "/dev/sdb"}),
    ],
    ids=["plain", "lock-of-a-failed-backup", "other-volumes-are-not-written-to-a-storage"],
)
def test_vm_whose_disks_have_room_is_resumed(schedule, node):
    assert schedule.run(node)

    schedule.pve.resume_vm.assert_called_once_with("pve1", 107)
    assert [outcome.status for outcome in schedule.outcomes] == [Status.CHANGED]


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"request": Request()}, id="manual-run"),
        pytest.param({"is_dry_run": True}, id="dry-run"),
        pytest.param({"node": node_facts(Verdict.HEALTHY, vm())}, id="running"),
        pytest.param({"node": node_facts(Verdict.ABSENT, None)}, id="absent"),
        pytest.param({"node": paused()._replace(config=node_config(is_enabled=False))}, id="disabled"),
        pytest.param({"node": paused()._replace(is_changeable=False)}, id="no-quorum"),
    ],
)
def test_step_without_work_sends_no_request(schedule, arguments):
    assert not schedule.run(**arguments)

    assert (schedule.pve.mock_calls, schedule.outcomes) == ([], ())


@pytest.mark.parametrize(
    ("node", "answers"),
    [
        pytest.param(paused(), {"storages.return_value": [FULL]}, id="full"),
        pytest.param(paused(), {"storages.return_value": [ROOMY._replace(is_active=False)]}, id="offline"),
        pytest.param(paused(), {"storages.side_effect": LOST}, id="unreadable"),
        pytest.param(paused({"scsi1": "other:vm-107-disk-1"}), {}, id="second-storage-is-unknown"),
        pytest.param(
            paused(), {"tasks.return_value": [TaskRow("UPID:", "qmmove", "107", "me@pam", 1, None, "")]}, id="task"
        ),
    ],
)
def test_vm_stays_paused_without_room_or_while_someone_is_at_work(schedule, node, answers):
    schedule.pve.configure_mock(**answers)

    assert not schedule.run(node)

    schedule.pve.resume_vm.assert_not_called()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ({"hung_vm": HungVm.REPORT}, "HUNG_VM=report"),
        ({"stopped_vm": StoppedVm.KEEP}, "STOPPED_VM=keep"),
        ({"node": paused({"tags": TAG_KEEP})}, TAG_KEEP),
    ],
)
def test_owner_who_has_forbidden_the_resume_is_told_when_there_is_room(schedule, arguments, why):
    assert not schedule.run(**arguments)

    schedule.pve.resume_vm.assert_not_called()
    (outcome,) = schedule.outcomes
    assert why in outcome.why
    assert "qm resume 107" in outcome.cure


@pytest.mark.parametrize(
    ("answers", "why"),
    [({"vm_status.return_value": PAUSED.status}, "paused again"), ({"resume_vm.side_effect": LOST}, "no response")],
)
def test_resume_that_does_not_last_is_not_reported_as_a_repair(schedule, answers, why):
    schedule.pve.configure_mock(**answers)

    assert not schedule.run()

    (outcome,) = schedule.outcomes
    assert (outcome.status, why in outcome.why) == (Status.SKIPPED, True)


def test_vm_whose_disk_another_vm_uses_by_now_is_not_resumed(schedule, monkeypatch):
    monkeypatch.setitem(checkpoint.FINDERS, Hazard.SHARED_DISK, lambda _: [Evidence("VM 500 uses it", "Detach it.")])

    assert not schedule.run()

    schedule.pve.resume_vm.assert_not_called()
    assert "Detach it." in schedule.outcomes[0].cure


def test_vm_is_resumed_at_most_every_30_minutes(schedule):
    def run_after(minutes):
        schedule.clock.advance(60 * minutes)
        return schedule.run()

    assert [run_after(0), run_after(29), run_after(2)] == [True, False, True]


@pytest.mark.parametrize(
    ("storage", "settings", "asks_for_space", "promises_resume"),
    [
        (FULL, config(request=SCHEDULED), True, True),
        (FULL, config(request=SCHEDULED, hung_vm=HungVm.REPORT), True, False),
        (FULL, config(), True, False),
        (ROOMY, config(request=SCHEDULED), False, False),
    ],
    ids=["scheduled", "forbidden", "manual", "room-is-back"],
)
def test_cure_asks_only_for_what_is_left_to_do(storage, settings, asks_for_space, promises_resume):
    cure = advise_on_paused_vm(PAUSED, [storage], settings)

    assert (f"Free up space on {storage.name}" in cure) is asks_for_space
    assert ("The schedule then resumes" in cure) is promises_resume
    assert ("qm resume 107" in cure) is not promises_resume
