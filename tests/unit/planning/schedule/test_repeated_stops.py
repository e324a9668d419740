"""What a scheduled run does about a VM that it has started before."""

import pytest

from homelab.errors import Problem
from homelab.model import Action, Facts, K3sFacts, Rule, StartFailure, Verdict
from homelab.model.history import UnattendedStart
from homelab.model.settings import Request, StoppedVm
from homelab.vm_manager import plan
from unit.builders import LONG_UP, NOW, OTHER_UUID, UUID, config, k3s_cluster, k3s_node, node_facts, past, stopped

CRON = Request(is_unattended=True)
SINCE = NOW - 900
CURED = UnattendedStart(NOW - 600)
NOT_READY = CURED._replace(was_futile=True, not_ready_since=SINCE)
STOPPED_AGAIN = CURED._replace(was_futile=True, has_stopped=True)
OUT_OF_MEMORY = LONG_UP._replace(was_killed_for_memory=True)


def with_agent(not_ready_since):
    agent = k3s_node("k3s-vm-pve1", is_ready=False, is_server=False, is_etcd=False, is_etcd_voter=False)
    return k3s_cluster(agent._replace(not_ready_since=not_ready_since))


def without_answer(server_uuid):
    return K3sFacts(is_wanted=True, problem=Problem("k3s does not respond", "", ""), known_servers=(server_uuid,))


def plan_of(*nodes, k3s=None, request=CRON, **policy):
    wanted = config(*(node.config for node in nodes), request=request, **policy)
    return plan(wanted, Facts(nodes, k3s or with_agent(SINCE))).nodes[0]


def started(*minutes_ago):
    return past(unattended_starts=tuple(UnattendedStart(NOW - 60 * minutes) for minutes in minutes_ago))


@pytest.mark.parametrize(
    ("starts", "k3s", "action"),
    [
        pytest.param([CURED], with_agent(SINCE), Action.START, id="ready-or-not-watched"),
        pytest.param([STOPPED_AGAIN, CURED], with_agent(SINCE), Action.START, id="cured-by-the-last-start"),
        pytest.param([STOPPED_AGAIN], with_agent(SINCE), Action.REPLACE, id="stopped-while-watched"),
        pytest.param([NOT_READY], with_agent(SINCE), Action.REPLACE, id="node-has-not-changed"),
        pytest.param([NOT_READY] * 2, with_agent(NOW - 60), Action.START, id="ready-between-two-runs"),
        pytest.param([CURED._replace(was_futile=True)], with_agent(None), Action.START, id="times-unknown"),
        pytest.param([NOT_READY] * 2, without_answer(OTHER_UUID), Action.START, id="agent-without-its-server"),
        pytest.param([STOPPED_AGAIN], without_answer(UUID), Action.REPLACE, id="only-server-stopped-while-watched"),
        pytest.param([CURED, NOT_READY], without_answer(UUID), Action.START, id="only-server-may-have-been-ready"),
        pytest.param([NOT_READY] * 2, without_answer(UUID), Action.REPLACE, id="only-server-twice-in-vain"),
    ],
)
def test_vm_is_rebuilt_only_if_it_is_known_not_to_have_become_ready(starts, k3s, action):
    assert plan_of(stopped(past=past(unattended_starts=tuple(starts))), k3s=k3s).action is action


def test_vm_that_its_host_killed_for_memory_is_started_even_if_it_was_not_ready():
    decided = plan_of(stopped(power=OUT_OF_MEMORY, past=past(unattended_starts=(STOPPED_AGAIN,))))

    assert decided.action is Action.START


@pytest.mark.parametrize(
    ("is_outside_vm", "digest", "action"),
    [(False, "digest", Action.REPLACE), (False, "", Action.START), (True, "digest", Action.START)],
    ids=["in-the-vm", "only-a-user-has-tried", "on-the-host"],
)
def test_vm_that_cannot_start_is_rebuilt_after_one_more_attempt(is_outside_vm, digest, action):
    power = LONG_UP._replace(start_failure=StartFailure("it failed", is_outside_vm))

    decided = plan_of(stopped(power=power, past=past(config_not_started=digest)))

    assert (decided.action, decided.tries_start_first) == (action, action is Action.REPLACE)


@pytest.mark.parametrize(
    ("minutes_ago", "action"),
    [
        ((2, 1), Action.START),
        ((3, 2, 1), Action.NOTHING),
        ((31, 30, 29), Action.NOTHING),
        ((32, 31, 30), Action.START),
        ((40, 39, 38, 8), Action.NOTHING),
        ((60, 2, 1), Action.START),
    ],
)
def test_fourth_start_in_an_hour_waits_half_an_hour(minutes_ago, action):
    decided = plan_of(stopped(past=started(*minutes_ago)))

    assert (decided.action, decided.problem is None) == (action, action is Action.START)


def test_vms_that_keep_going_down_together_wait_too():
    assert plan_of(stopped(past=started(3, 2)), stopped(2)).rule is Rule.POWER_CUT
    assert plan_of(stopped(past=started(3, 2, 1)), stopped(2)).action is Action.NOTHING


@pytest.mark.parametrize(
    ("request_", "stopped_vm", "action"),
    [
        (Request(), StoppedVm.REPLACE, Action.REPLACE),
        (CRON, StoppedVm.START, Action.START),
        (CRON, StoppedVm.KEEP, Action.KEEP),
    ],
)
def test_earlier_starts_do_not_affect_a_manual_run_or_another_policy(request_, stopped_vm, action):
    decided = plan_of(stopped(past=started(3, 2, 1)), request=request_, stopped_vm=stopped_vm)

    assert decided.action is action
    assert decided.reason == plan_of(stopped(), request=request_, stopped_vm=stopped_vm).reason


@pytest.mark.parametrize(("power", "cause"), [(LONG_UP, "crashed or shut itself down"), (OUT_OF_MEMORY, "OOM killer")])
def test_repetition_is_reported_with_its_cause(power, cause):
    again = plan_of(stopped(power=power, past=started(600, 300)))
    delayed = plan_of(stopped(power=power, past=started(3, 2, 1)))

    assert "it has gone down 3 times in 24 hours" in again.reason
    assert cause in again.reason
    assert cause in delayed.problem.why


@pytest.mark.parametrize(
    ("request_", "k3s", "action"),
    [
        (CRON, without_answer(UUID), Action.NOTHING),
        (CRON, without_answer(OTHER_UUID), Action.NOTHING),
        (CRON, k3s_cluster(), Action.CREATE),
        (CRON, K3sFacts(is_wanted=False), Action.CREATE),
        (Request(), without_answer(UUID), Action.CREATE),
    ],
)
def test_scheduled_run_creates_no_vm_while_the_cluster_is_down(request_, k3s, action):
    assert plan_of(node_facts(Verdict.ABSENT), k3s=k3s, request=request_).action is action
