"""Servers that are down are one cause, and the VMs that need them get no failure or hint of their own."""

import pytest

from homelab.errors import Problem
from homelab.model import Action, Facts, K3sFacts, Outcome, OutcomeKind, Plan, RunResult, Status, Verdict
from homelab.planning.downtime import note_downtime
from homelab.report.consequences import revise_consequences
from homelab.report.text import list_problems
from unit.builders import OTHER_UUID, UUID, node_facts, node_plan, stopped, vm

PROBLEM = Problem("cannot query k3s", "its server is down", "Repair the server.")
DOWN = K3sFacts(is_wanted=True, problem=PROBLEM, known_servers=(UUID,), is_unreachable=True)
ONE_OF_THREE = DOWN._replace(known_servers=(UUID, "second", "third"))
SILENT = node_facts(Verdict.JOINING, vm())
HUNG = SILENT._replace(is_hung=True)
AWAY = node_facts(Verdict.UNREACHABLE)
AGENT = node_facts(Verdict.JOINING, vm({"smbios1": f"uuid={OTHER_UUID}", "tags": "homelab-agent"}), number=2)
UNCHECKED = "k3s-vm-pve2 cannot be checked"
CONSEQUENCE = Outcome("pve2", Status.FAILED, UNCHECKED, "refused", "Check a key.", kind=OutcomeKind.K3S_UNREACHABLE)
SKIPPED = Outcome("pve2", Status.SKIPPED, UNCHECKED, "k3s is down without k3s-vm-pve1")
EXPLAINED = Outcome("pve2", Status.FAILED, UNCHECKED, PROBLEM.why, PROBLEM.cure)

CASES = {
    "hung": (HUNG, "failed", DOWN, SKIPPED),
    "still-booting": (SILENT, "failed", DOWN, SKIPPED),
    "cannot-start": (stopped(), "failed", DOWN, SKIPPED),
    "offline": (
        AWAY,
        "failed",
        DOWN._replace(offline_hosts=("pve1",)),
        SKIPPED._replace(why=PROBLEM.why),
    ),
    "left-off": (stopped(), "left", DOWN, EXPLAINED),
    "hung-and-left-out": (HUNG, "left", DOWN, EXPLAINED),
    "started": (stopped(), "started", DOWN, None),
    "nothing-known": (SILENT, "left", DOWN, None),
    "others-would-suffice": (HUNG, "failed", ONE_OF_THREE, None),
    "host-without-a-server": (AWAY, "failed", DOWN, None),
}


@pytest.mark.parametrize(("server", "fate", "k3s", "expected"), CASES.values(), ids=CASES)
def test_agent_fails_only_if_no_failure_of_a_server_explains_it(server, fate, k3s, expected):
    result = RunResult(Plan((node_plan(Action.KEEP, server), node_plan(Action.KEEP, AGENT)), k3s))
    result.add([CONSEQUENCE, *([Outcome("pve1", Status.FAILED, "it is down")] if fate == "failed" else [])])
    if fate == "started":
        result.running_vmids[1] = 107

    assert dict(revise_consequences(result)) == ({CONSEQUENCE: expected} if expected else {})


@pytest.mark.parametrize(
    ("server", "k3s", "is_named"),
    [
        (stopped(), DOWN, True),
        (stopped(), ONE_OF_THREE, False),
        (stopped(), DOWN._replace(is_unreachable=False), False),
        (stopped(has_stale_etcd_data=True), DOWN, False),
        (stopped(values={"tags": "homelab-server"}), DOWN._replace(known_servers=()), False),
        (stopped(values={"tags": "homelab-server"}), DOWN._replace(known_servers=(), is_silent=True), True),
    ],
    ids=[
        "only-server",
        "one-of-three",
        "another-cluster-answers",
        "must-not-start",
        "other-servers-unknown",
        "new-computer",
    ],
)
def test_stopped_server_is_named_as_the_cause_only_if_k3s_needs_it_and_it_may_be_started(server, k3s, is_named):
    problem = note_downtime(Facts((server, AGENT), k3s)).k3s.problem

    assert (problem != PROBLEM, problem.cure.endswith("start k3s-vm-pve1")) == (is_named, is_named)


@pytest.mark.parametrize(("node", "cure"), [("pve1", ""), ("pve2", "Restart it.")])
def test_warning_does_not_repeat_a_hint_of_its_vms_error(node, cure):
    failure = Outcome("pve1", Status.FAILED, "it hangs", cure="Look at it.\nRestart it.")
    warning = Outcome(node, Status.SKIPPED, "not restarted", cure="Restart it.")

    assert [problem.cure for _, problem in list_problems([failure, warning], [], names_node=False)] == [
        cure,
        failure.cure,
    ]
