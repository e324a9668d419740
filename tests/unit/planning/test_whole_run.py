"""How the planner adjusts a VM's action to the other VMs, to k3s, and to people who are at work."""

import pytest

from homelab.model import Action, Facts, Guard, Rule, StartFailure, Verdict
from homelab.model.settings import Operation
from homelab.planning.planner import plan
from support.changes import replace
from unit.builders import (
    LONG_UP,
    NOW,
    OTHER_UUID,
    STOPPED,
    config,
    facts,
    futile_start,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    past,
    stopped,
    vm,
)
from unit.planned import POWER_CUT
from unit.planning.situations import K3S_DOWN, SCHEDULED, STOPPED_BY_USER, asking, decide, half_rebuilt, noted, running

SERVER = {"tags": "homelab;homelab-server"}
CORDONED = k3s_cluster(k3s_node("k3s-vm-pve1", is_cordoned=True))
OTHER_SERVER_CORDONED = k3s_cluster(
    k3s_node("k3s-vm-pve1"), k3s_node("other", system_uuid=OTHER_UUID, is_cordoned=True)
)
RENEWAL = asking(Operation.RENEW, SCHEDULED)
GUARDS = (Guard("it is guarded", ""),)


def second_vm(verdict=Verdict.HEALTHY, values=None, **changes):
    found = vm({"smbios1": f"uuid={OTHER_UUID}", **(values or {})}, node="pve2", vmid=108)
    return node_facts(verdict, found, number=2, **changes)


# --- someone is at work ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("node", "request_", "k3s", "action"),
    [
        pytest.param(running(), SCHEDULED, CORDONED, Action.KEEP, id="a healthy VM has no work to hold back"),
        pytest.param(half_rebuilt(), SCHEDULED, CORDONED, Action.FINISH, id="a begun rebuild is finished"),
        pytest.param(
            running(), RENEWAL, OTHER_SERVER_CORDONED, Action.NOTHING, id="a renewal waits for another server"
        ),
        pytest.param(
            stopped(past=past(unattended_starts=futile_start(NOW - 60))),
            SCHEDULED,
            OTHER_SERVER_CORDONED,
            Action.REPLACE,
            id="a repair does not wait for another server",
        ),
    ],
)
def test_cordon_holds_back_only_some_scheduled_work(node, request_, k3s, action):
    assert decide(node, request=request_, k3s=k3s).action is action


@pytest.mark.parametrize(
    ("node", "request_", "why"),
    [
        pytest.param(running(guards=GUARDS), RENEWAL, "it is guarded", id="a refused renewal"),
        pytest.param(
            node_facts(Verdict.UNFINISHED, vm(lock="create", **STOPPED), past=past(claimed_by="laptop")),
            SCHEDULED,
            "another run is creating it: laptop",
            id="another run's lock",
        ),
    ],
)
def test_plan_without_work_keeps_its_own_problem_although_someone_is_at_work(node, request_, why):
    assert decide(node, request=request_, k3s=CORDONED).problem.why == why


def test_schedule_does_not_complain_that_it_cannot_start_a_vm_that_a_user_has_stopped():
    node = stopped(power=STOPPED_BY_USER, guards=GUARDS)._replace(vm=vm(is_ha_managed=True, **STOPPED))

    decided = decide(node, second_vm(), request=SCHEDULED)

    assert (decided.action, decided.rule, decided.problem) == (Action.KEEP, Rule.PARKED, None)


def test_schedule_does_not_take_a_crash_beside_a_drained_vm_for_a_power_cut():
    k3s = k3s_cluster(k3s_node("k3s-vm-pve2", system_uuid=OTHER_UUID, is_cordoned=True))
    drained = stopped(2, {"smbios1": f"uuid={OTHER_UUID}"})

    assert decide(stopped(), drained, request=SCHEDULED, k3s=k3s).rule is Rule.UNATTENDED_START
    assert decide(stopped(), drained, k3s=k3s).rule is Rule.POWER_CUT


# --- MAX_REPLACEMENTS ------------------------------------------------------------------------------------------------


def test_vm_that_is_not_rebuilt_does_not_count_towards_the_limit_for_rebuilds():
    node = stopped(past=past(unattended_starts=futile_start(NOW - 60)), number=2)
    kept_off = stopped(1, {"tags": "homelab-keep"})

    decided = plan(config(kept_off.config, node.config, request=SCHEDULED), facts(kept_off, node))

    assert [each.action for each in decided.nodes] == [Action.KEEP, Action.REPLACE]


# --- a VM whose k3s node has another name ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("node", "action", "is_refused"),
    [
        pytest.param(stopped(), Action.NOTHING, True, id="a rebuild would join under the new name"),
        pytest.param(stopped(power=POWER_CUT), Action.START, False, id="a start changes no name"),
        pytest.param(stopped(1, {"tags": "homelab-keep"}), Action.KEEP, False, id="it stays off anyway"),
    ],
)
def test_renamed_vm(node, action, is_refused):
    decided = decide(node._replace(joined_as="former-name"))

    assert (decided.action, decided.problem is not None) == (action, is_refused)


# --- servers ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("beside", "k3s", "action"),
    [
        pytest.param(second_vm(values=SERVER), K3S_DOWN, Action.START, id="etcd may need it"),
        pytest.param(second_vm(values=SERVER), k3s_cluster(), Action.REPLACE, id="k3s works without it"),
        pytest.param(node_facts(Verdict.UNKNOWN, number=2), K3S_DOWN, Action.START, id="an unread VM may be a server"),
        pytest.param(second_vm(Verdict.UNKNOWN), K3S_DOWN, Action.REPLACE, id="a busy VM still shows its tags"),
        pytest.param(node_facts(Verdict.ABSENT, number=2), K3S_DOWN, Action.REPLACE, id="a deleted VM is no server"),
    ],
)
def test_stopped_server_is_started_instead_of_rebuilt_only_if_it_may_be_one_of_several(beside, k3s, action):
    assert decide(stopped(1, SERVER), beside, k3s=k3s).action is action


def test_server_that_a_guard_only_lets_start_is_not_planned_as_a_rebuild_after_a_failed_start():
    node = stopped(
        1, SERVER, guards=GUARDS, power=replace(LONG_UP, start_failure=StartFailure("x", is_outside_vm=False))
    )

    decided = decide(node, second_vm(values=SERVER), k3s=K3S_DOWN)

    assert (decided.action, decided.tries_start_first) == (Action.START, False)


@pytest.mark.parametrize(
    ("values", "k3s", "is_k3s_started"),
    [
        pytest.param(SERVER, K3S_DOWN, True, id="a server"),
        pytest.param(SERVER, k3s_cluster(), False, id="k3s works already"),
        pytest.param({"tags": "homelab;homelab-agent"}, K3S_DOWN, False, id="an agent"),
    ],
)
def test_start_of_a_vm_is_offered_as_the_cure_for_k3s_only_if_it_is_a_server(values, k3s, is_k3s_started):
    node = stopped(1, values, power=POWER_CUT)

    decided = plan(config(node.config), Facts((node,), k3s))

    assert decided.is_k3s_started is is_k3s_started
    assert decided.nodes[0].reason.endswith("; it is the k3s server") is is_k3s_started
    assert (decided.k3s.problem != k3s.problem) is is_k3s_started


JOINED = noted(stopped(), cluster_ca_hash="ab" * 32).vm.config.values


@pytest.mark.parametrize(
    ("values", "known_servers", "may_be_server"),
    [
        pytest.param(JOINED, (), True, id="a member, and no server is known"),
        pytest.param(JOINED, (OTHER_UUID,), False, id="another VM is the server"),
        pytest.param({}, (), False, id="it has never joined"),
        pytest.param({"tags": "homelab;homelab-agent"}, (), False, id="an agent"),
    ],
)
def test_start_may_bring_k3s_back_only_if_the_vm_may_be_a_server(values, known_servers, may_be_server):
    decided = decide(stopped(1, values, power=POWER_CUT), k3s=K3S_DOWN._replace(known_servers=known_servers))

    assert decided.reason.endswith("; it may be a k3s server") is may_be_server


# --- all VMs are off -------------------------------------------------------------------------------------------------

ONLY_THE_FIRST = SCHEDULED._replace(only_numbers=frozenset({1}))
HOST_IS_OFF = node_facts(Verdict.UNREACHABLE, number=2, may_be_off=True)


@pytest.mark.parametrize(
    ("beside", "request_", "is_flagged"),
    [
        pytest.param(second_vm(config=node_config(2, is_enabled=False)), SCHEDULED, False, id="a disabled VM runs"),
        pytest.param(second_vm(), ONLY_THE_FIRST, False, id="a VM outside this run runs"),
        pytest.param(stopped(2), ONLY_THE_FIRST, True, id="a VM outside this run is off too"),
        pytest.param(HOST_IS_OFF, ONLY_THE_FIRST, True, id="a host outside this run is off"),
        pytest.param(node_facts(Verdict.UNREACHABLE, number=2), SCHEDULED, False, id="the run fails anyway"),
    ],
)
def test_vm_that_a_user_has_stopped_is_a_problem_if_nothing_else_runs_or_fails(beside, request_, is_flagged):
    decided = decide(stopped(power=STOPPED_BY_USER), beside, request=request_)

    assert (decided.problem is not None) is is_flagged


def test_host_that_may_be_off_is_no_problem_even_if_no_vm_runs():
    assert decide(HOST_IS_OFF, request=SCHEDULED).problem is None


# --- package updates -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "node",
    [pytest.param(running(guards=GUARDS), id="a guard"), pytest.param(running({"tags": "homelab-keep"}), id="the tag")],
)
def test_what_forbids_a_rebuild_does_not_forbid_package_updates(node):
    decided = decide(node, request=asking(Operation.UPDATE_OS))

    assert (decided.action, decided.problem) == (Action.PATCH, None)
