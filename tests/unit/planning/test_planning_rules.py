"""The rules about VMs that are down."""

from __future__ import annotations

from typing import Any

import pytest

from homelab.model import Action, Facts, K3sFacts, K3sNode, NodeFacts, PowerHistory, StartFailure, Verdict
from homelab.model.settings import Request, StoppedVm
from homelab.vm_manager import plan
from support.changes import replace
from unit.builders import (
    LONG_UP,
    OTHER_UUID,
    PAUSED,
    STOPPED,
    config,
    facts,
    k3s_node,
    node_facts,
    node_plan,
    past,
    stopped,
    vm,
)
from unit.planned import GUARDED, JUST_BOOTED, POWER_CUT, plan_of, planned

# --- rule 1: kept by choice, and hosts that have just come up ----------------------------------------------------


@pytest.mark.parametrize(
    ("node", "policy", "said"),
    [
        (stopped(), {"stopped_vm": StoppedVm.KEEP}, "STOPPED_VM=keep"),
        (stopped(values={"tags": "homelab;homelab-keep"}), {}, "homelab-keep"),
        (stopped(values={"tags": "homelab-keep"}, power=JUST_BOOTED), {}, "homelab-keep"),
        (stopped(values={"tags": "homelab-keep"}, power=POWER_CUT), {}, "homelab-keep"),
        (stopped(values={"tags": "homelab-keep"}, guards=GUARDED), {}, "homelab-keep"),
    ],
    ids=["policy", "tag", "tag-after-boot", "tag-after-power-cut", "tag-and-guards"],
)
def test_a_vm_kept_by_choice_stays_down_without_an_error(node: NodeFacts, policy: dict[str, Any], said: str) -> None:
    decided = plan_of(node, **policy)

    assert (decided.action, decided.problem) == (Action.KEEP, None)
    assert said in decided.reason


NO_UPTIME = PowerHistory()


@pytest.mark.parametrize(
    ("power", "said", "cure"),
    [
        (JUST_BOOTED, "up for only 8m", "10 minutes"),
        (NO_UPTIME, "the uptime of host pve1 cannot be read", "Sys.Audit on /nodes/pve1"),
    ],
    ids=["8-minutes", "unread"],
)
def test_vm_with_autostart_is_left_to_start_on_a_freshly_booted_host(power: PowerHistory, said: str, cure: str) -> None:
    decided = plan_of(stopped(power=power))

    assert decided.action is Action.KEEP
    assert decided.problem is not None
    assert said in decided.problem.why
    assert cure in decided.problem.cure


@pytest.mark.parametrize("power", [JUST_BOOTED, NO_UPTIME], ids=["8-minutes", "unread"])
def test_vm_without_autostart_is_started_and_not_deleted_on_a_freshly_booted_host(power: PowerHistory) -> None:
    decided = plan_of(stopped(values={"onboot": "0"}, power=power))

    assert (decided.action, decided.problem) == (Action.START, None)


@pytest.mark.parametrize("is_unattended", [True, False])
def test_vm_that_crashes_after_its_autostart_is_started_on_a_freshly_booted_host(is_unattended: bool) -> None:
    crashed = stopped(power=replace(JUST_BOOTED, last_vm_start_time=JUST_BOOTED.host_boot_time + 30))
    settings = replace(config(), request=Request(is_unattended=is_unattended))

    (decided,) = plan(settings, facts(crashed)).nodes

    assert (decided.action, decided.problem) == (Action.START, None)


@pytest.mark.parametrize(("uptime_s", "action"), [(599, Action.KEEP), (600, Action.START)])
def test_host_counts_as_freshly_booted_for_ten_minutes(uptime_s: int, action: Action) -> None:
    assert plan_of(stopped(power=replace(POWER_CUT, host_uptime_s=uptime_s))).action is action


# --- rule 2: power cut -------------------------------------------------------------------------------------------


def test_a_vm_that_ran_before_its_host_booted_is_started() -> None:
    decided = plan_of(stopped(power=POWER_CUT))

    assert (decided.action, decided.problem) == (Action.START, None)


@pytest.mark.parametrize(
    "power",
    [replace(LONG_UP, last_vm_start_time=None), replace(LONG_UP, host_boot_time=None)],
    ids=["start-unknown", "boot-unknown"],
)
def test_vm_is_started_when_it_is_unknown_whether_the_host_rebooted(power: PowerHistory) -> None:
    assert plan_of(stopped(power=power)).action is Action.START


def test_two_vms_down_at_once_are_both_started_and_none_is_deleted() -> None:
    paused = node_facts(Verdict.PAUSED, vm(node="pve2", vmid=108, **PAUSED), number=2)

    assert [node.action for node in planned(stopped(), paused)] == [Action.START, Action.START]


@pytest.mark.parametrize("power", [STOPPED, PAUSED, {**STOPPED, "lock": "backup"}], ids=["stopped", "paused", "locked"])
def test_vm_that_is_down_for_any_reason_counts_as_down(power: dict[str, Any]) -> None:
    elsewhere = node_facts(Verdict.UNKNOWN, vm(node="pve3", vmid=108, **power), number=2)

    assert planned(stopped(), elsewhere)[0].action is Action.START


def test_a_guarded_vm_is_started_after_a_power_cut_even_if_its_last_start_failed() -> None:
    failed = replace(POWER_CUT, start_failure=StartFailure("kvm: no such device", is_outside_vm=False))
    decided = plan_of(stopped(power=failed, guards=GUARDED))

    assert (decided.action, decided.problem) == (Action.START, None)


# --- rule 3: STOPPED_VM=start ------------------------------------------------------------------------------------


def test_stopped_vm_start_policy_starts_the_vm() -> None:
    decided = plan_of(stopped(), stopped_vm=StoppedVm.START)

    assert decided.action is Action.START
    assert "STOPPED_VM=start" in decided.reason


# --- rule 5: manual runs, within limits --------------------------------------------------------------------------


def test_vm_is_started_once_the_rebuild_limit_is_reached() -> None:
    decided = plan_of(stopped(), max_replacements=0)

    assert decided.action is Action.START
    assert "MAX_REPLACEMENTS=0" in decided.reason


# --- rule 4: a Node that somebody has cordoned --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("member", "has_cordoned", "action"),
    [
        (k3s_node("k3s-vm-pve1", is_cordoned=True), False, Action.KEEP),
        (k3s_node("k3s-vm-pve1", is_cordoned=True), True, Action.START),
        (k3s_node("k3s-vm-pve1", is_cordoned=True, system_uuid=OTHER_UUID), False, Action.START),
        (k3s_node("k3s-vm-pve1"), False, Action.START),
    ],
    ids=["by-somebody", "by-homelab", "of-an-earlier-vm", "not"],
)
def test_cron_leaves_a_vm_off_whose_node_a_user_has_cordoned(
    member: K3sNode, has_cordoned: bool, action: Action
) -> None:
    down = stopped(power=LONG_UP, past=past(has_cordoned=has_cordoned))
    observed = Facts((down,), K3sFacts(is_wanted=True, nodes=(member,)))

    (decided,) = plan(config(down.config, request=Request(is_unattended=True)), observed).nodes

    assert decided.action is action


@pytest.mark.parametrize(
    ("tags", "said"),
    [("homelab;homelab-agent", "k3s-vm-pve1 cannot be checked"), ("homelab", "k3s-vm-pve1 is not joined")],
)
def test_member_is_not_reported_as_removed_while_k3s_is_unreachable(tags: str, said: str) -> None:
    running = node_plan(Action.KEEP, node_facts(Verdict.JOINING, vm({"tags": tags})))

    assert running.unknown_membership == said
