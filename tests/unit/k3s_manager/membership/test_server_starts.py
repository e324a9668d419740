"""A cluster that does not respond is awaited for longer if this run may be starting one of its servers."""

import threading
from contextlib import suppress
from unittest.mock import Mock

import pytest

from homelab.errors import UnusableDisk
from homelab.k3s_manager.membership.server_starts import ServerStarts
from homelab.k3s_manager.nodes.roles import RoleAssignment
from homelab.model import TAG_SERVER, Action, K3sFacts, Plan, Verdict
from homelab.planning.specification.data_disk import SERIAL
from homelab.runtime.clock import start_thread
from unit.builders import STOPPED, k3s_cluster, node_facts, node_plan, stopped, vm

KEPT = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm()))
WITH_DATA_DISK = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm({"scsi20": f"local:vm-107-1,serial={SERIAL}"})))
STARTED = node_plan(Action.START, stopped())
UNFINISHED = node_plan(Action.FINISH, node_facts(Verdict.UNFINISHED, vm()))


@pytest.mark.parametrize(
    ("plan", "had_responded", "is_starting"),
    [
        pytest.param(KEPT, False, False, id="running VM without a data disk"),
        pytest.param(WITH_DATA_DISK, False, True, id="k3s on a data disk may be off"),
        pytest.param(WITH_DATA_DISK, True, False, id="data disk in a cluster that had responded"),
        pytest.param(STARTED, True, True, id="started VM"),
        pytest.param(node_plan(Action.REPLACE, stopped()), True, True, id="rebuilt VM"),
        pytest.param(node_plan(Action.CREATE), False, False, id="new VM"),
        pytest.param(UNFINISHED, False, False, id="VM that has never joined"),
    ],
)
def test_plan_says_whether_a_server_may_be_starting(plan, had_responded, is_starting):
    assert ServerStarts(lambda: [KEPT, plan]).may_be_starting(had_responded=had_responded) is is_starting


@pytest.mark.parametrize(
    ("machine", "known_servers", "is_booting"),
    [
        pytest.param(vm({"smbios1": "uuid=a"}, uptime_s=10), ("a",), True, id="remembered server"),
        pytest.param(vm({"tags": TAG_SERVER}, uptime_s=10), (), True, id="tagged server"),
        pytest.param(vm({"smbios1": "uuid=b"}, uptime_s=10), ("a",), False, id="agent"),
        pytest.param(vm({"tags": TAG_SERVER}, uptime_s=180), (), False, id="server that has had its time"),
        pytest.param(vm({"tags": TAG_SERVER}, **STOPPED), (), False, id="stopped server"),
        pytest.param(None, (), False, id="no VM"),
    ],
)
def test_server_that_was_started_just_before_the_run_is_booting(machine, known_servers, is_booting):
    starts = ServerStarts(lambda: [KEPT, node_plan(Action.KEEP, node_facts(Verdict.JOINING, machine))])

    assert starts.is_one_booting(K3sFacts(is_wanted=True, known_servers=known_servers), 180) is is_booting


def test_vm_that_has_failed_to_start_no_longer_counts():
    roles = RoleAssignment(pytest.fail)
    starts = ServerStarts(roles.list_plans)
    roles.prepare(Plan((STARTED,), k3s_cluster()))
    assert starts.may_be_starting(had_responded=True)

    roles.exclude(STARTED)

    assert not starts.may_be_starting(had_responded=True)


@pytest.mark.parametrize("fails", [False, True])
def test_data_disk_counts_until_its_k3s_has_been_checked(fails):
    starts = ServerStarts(lambda: [WITH_DATA_DISK])

    with suppress(UnusableDisk), starts.checking_k3s(WITH_DATA_DISK.label):
        assert starts.may_be_starting(had_responded=False)
        if fails:
            raise UnusableDisk("cannot mount the data disk")

    assert not starts.may_be_starting(had_responded=False)


def test_k3s_that_the_check_has_started_keeps_counting():
    starts = ServerStarts(lambda: [WITH_DATA_DISK])

    with starts.checking_k3s(WITH_DATA_DISK.label):
        starts.note_k3s_started()

    assert starts.may_be_starting(had_responded=True)


def test_wait_lasts_until_the_vm_is_up():
    starts = ServerStarts(list)
    is_waiting = threading.Event()
    results = []

    with starts.bringing_up_vm():
        ended = start_thread(lambda: results.append(starts.wait_for_vms(is_waiting.set)), "agent")
        assert is_waiting.wait(30)
        assert not ended.wait(0.01)

    assert ended.wait(30)
    assert results == [True]


def test_vm_that_has_failed_is_not_waited_for():
    starts = ServerStarts(list)
    on_wait = Mock()
    with pytest.raises(UnusableDisk), starts.bringing_up_vm():
        raise UnusableDisk("cannot mount the data disk")

    assert not starts.wait_for_vms(on_wait)
    on_wait.assert_not_called()
