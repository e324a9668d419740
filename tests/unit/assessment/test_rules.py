"""Whether the cluster is called healthy, and what is left of a cause after a run."""

import pytest

from homelab.assessment.after_run import apply_result
from homelab.assessment.causes import Situation
from homelab.assessment.open_problems import attribute
from homelab.assessment.rules import assess
from homelab.cli.commands.doctor.checks import select_causes
from homelab.errors import Problem
from homelab.model import Action, K3sFacts, NodePlan, Outcome, Plan, RunResult, Severity, Status, Verdict
from homelab.model.assessment import Cause, CauseKind
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.model.unfinished import UnfinishedWork, WorkKind
from unit.builders import NOW, k3s_node, node_config, node_facts, stopped, vm

NAME = "k3s-vm-pve1"
PROBLEM = Problem("it failed", "for a reason", "Fix it.")
RUNNING = node_facts(Verdict.HEALTHY, vm())
HUNG = RUNNING._replace(verdict=Verdict.JOINING, is_hung=True)


def cluster(**fields):
    return K3sFacts(is_wanted=True, nodes=(k3s_node(NAME)._replace(system_uuid=vm().config.uuid, **fields),))


def kinds(causes):
    return [cause.kind.value for cause in causes]


@pytest.mark.parametrize(
    ("kind", "severity", "is_healthy", "is_printed_first"),
    [
        (HealthKind.PODS_CANNOT_START, Severity.ERROR, False, True),
        (HealthKind.STORAGE_FULL, Severity.WARNING, False, False),
        (HealthKind.CERTIFICATES, Severity.ERROR, True, False),
    ],
)
def test_finding_is_a_cause_unless_it_is_a_precaution(kind, severity, is_healthy, is_printed_first):
    finding = HealthFinding(kind, NAME, severity, PROBLEM)
    plan = Plan((NodePlan(RUNNING, Action.KEEP, ""),), cluster(is_ready=True))

    assessment = assess(Situation(plan, None, NOW, health=Health((finding,))))

    assert (assessment.is_healthy, bool(assessment.headlines)) == (is_healthy, is_printed_first)
    assert [cause.keys for cause in (*assessment.causes, *assessment.precautions)] == [(finding.key,)]


def test_node_is_not_also_called_not_ready_if_its_k3s_keeps_exiting():
    finding = HealthFinding(HealthKind.K3S_RESTARTS, NAME, Severity.ERROR, PROBLEM, label=RUNNING.label)
    plan = Plan((NodePlan(RUNNING._replace(verdict=Verdict.JOINING), Action.KEEP, ""),), cluster(is_ready=False))

    assert kinds(assess(Situation(plan, None, NOW, health=Health((finding,)))).causes) == ["k3s-restarts"]


@pytest.mark.parametrize(
    ("work", "order"),
    [(WorkKind.REPAIR, ["k3s-restarts", "unfinished"]), (WorkKind.K3S_STEP, ["unfinished", "k3s-restarts"])],
)
def test_k3s_that_cannot_start_is_cured_before_unfinished_work_unless_that_has_stopped_it(work, order):
    finding = HealthFinding(HealthKind.K3S_RESTARTS, NAME, Severity.ERROR, PROBLEM, label=RUNNING.label)
    plan = Plan((NodePlan(RUNNING, Action.KEEP, ""),), K3sFacts(is_wanted=True, problem=PROBLEM))
    unfinished = [UnfinishedWork(work, "some work is not finished", "homelab")]

    causes = assess(Situation(plan, None, NOW, unfinished=unfinished, health=Health((finding,)))).causes

    assert kinds(causes)[-2:] == order


@pytest.mark.parametrize(
    ("fields", "causes", "faults"),
    [
        ({"is_ready": True}, [], []),
        ({"is_ready": False}, ["node-not-ready"], ["node-not-ready"]),
        ({"is_ready": False, "stopped_at": NOW}, ["vm-off"], []),
    ],
)
def test_node_without_a_block_that_is_out_of_service_is_a_cause(fields, causes, faults):
    assessment = assess(Situation(Plan((), cluster(**fields)), None, NOW))

    assert (kinds(assessment.causes), kinds(assessment.faults)) == (causes, faults)


OFF = stopped(2)._replace(stopped_at=NOW)
DISABLED = OFF._replace(config=node_config(2, is_enabled=False))


@pytest.mark.parametrize(
    ("block", "action", "k3s", "causes"),
    [
        pytest.param(OFF, Action.KEEP, cluster(is_ready=True), ["vm-off"], id="stopped on purpose"),
        pytest.param(stopped(2), Action.START, cluster(is_ready=True), ["vm-stopped"], id="crashed"),
        pytest.param(DISABLED, Action.NOTHING, cluster(is_ready=True), [], id="disabled"),
        pytest.param(OFF, Action.KEEP, K3sFacts(is_wanted=False), [], id="no cluster is wanted"),
    ],
)
def test_vm_that_is_off_is_one_cause_even_without_a_k3s_node(block, action, k3s, causes):
    assessment = assess(Situation(Plan((NodePlan(block, action, ""),), k3s), None, NOW))

    assert kinds(assessment.causes) == causes
    assert all(cause.cure.endswith("start k3s-vm-pve2") for cause in assessment.causes)


@pytest.mark.parametrize(
    ("before", "action", "now", "status", "is_ready", "causes"),
    [
        (stopped(1), Action.START, vm(), Status.CHANGED, True, []),
        (stopped(1), Action.START, vm(), Status.FAILED, False, ["vm-not-ready"]),
        (stopped(1), Action.START, stopped(1).vm, Status.FAILED, False, ["vm-stopped"]),
        (stopped(1), Action.START, stopped(1).vm, Status.SKIPPED, False, ["vm-stopped"]),
        (node_facts(Verdict.ABSENT), Action.CREATE, vm(), Status.CHANGED, True, []),
        (node_facts(Verdict.ABSENT), Action.CREATE, None, Status.FAILED, False, ["vm-missing"]),
        (HUNG, Action.KEEP, vm(), Status.CHANGED, True, []),
        (HUNG, Action.KEEP, vm(), Status.FAILED, False, ["vm-hung"]),
    ],
)
def test_run_is_assessed_by_the_state_that_it_leaves(before, action, now, status, is_ready, causes):
    result = RunResult()
    result.add([Outcome(before.label, status, *PROBLEM)])
    k3s = cluster(is_ready=is_ready)

    left = apply_result(NodePlan(before, action, "").with_vm(now), k3s, result)

    assert kinds(assess(Situation(Plan((left,), k3s), None, NOW)).causes) == causes


@pytest.mark.parametrize(("number", "shown"), [(1, ["vm-missing"]), (2, [])])
def test_doctor_names_a_missing_vm_only_if_it_was_a_member(number, shown):
    absent = NodePlan(node_facts(Verdict.ABSENT, number=number), Action.CREATE, "")
    other = NodePlan(node_facts(Verdict.HEALTHY, vm(), number=3), Action.KEEP, "")
    plan = Plan((absent, other), cluster(is_ready=True))

    assert kinds(select_causes(assess(Situation(plan, None, NOW)), plan)) == shown


@pytest.mark.parametrize(
    ("kind", "step"),
    [(CauseKind.HOST_OFFLINE, "Look first."), (CauseKind.CLUSTER_LOST, "Look first.\nThen run:\n  restore")],
)
def test_next_step_leaves_out_the_last_resort_unless_the_cluster_is_lost(kind, step):
    assert Cause(kind, (), "", "Look first.\nThen run:\n  restore\nOr run:\n  forget").next_step == step


@pytest.mark.parametrize(("outage", "texts"), [(None, ["Virtual IP: it failed: for a reason"]), (PROBLEM, [])])
def test_problem_of_the_virtual_ip_is_a_cause_unless_k3s_is_down(outage, texts):
    plan = Plan((), K3sFacts(is_wanted=True, problem=outage))

    causes = assess(Situation(plan, None, NOW, virtual_ip_problems=[PROBLEM])).causes

    assert [cause.text for cause in causes if cause.kind is HealthKind.VIRTUAL_IP] == texts


NOT_READY = RUNNING._replace(verdict=Verdict.JOINING)
UP = cluster(is_ready=False)
DOWN = K3sFacts(is_wanted=True, problem=Problem("", "it hangs", "Restart it."), is_diagnosed=True)
DOWN = DOWN._replace(known_servers=(vm().config.uuid,))


@pytest.mark.parametrize(
    ("node", "action", "k3s", "label", "is_added"),
    [
        pytest.param(HUNG, Action.KEEP, UP, "pve1", True, id="only the schedule knows that a restart has failed"),
        pytest.param(HUNG, Action.KEEP, DOWN, "pve1", True, id="the same for the only server"),
        pytest.param(NOT_READY, Action.KEEP, UP, "pve1", True, id="it has found out why a node is not Ready"),
        pytest.param(stopped(1), Action.START, UP, "pve1", True, id="it says why it has left a VM off"),
        pytest.param(HUNG, Action.KEEP, UP, "pve2", False, id="the report is about another VM"),
        pytest.param(node_facts(Verdict.ABSENT), Action.CREATE, UP, "pve1", False, id="a missing VM has a recovery"),
    ],
)
def test_cause_that_only_names_a_state_gets_the_reason_and_the_cure_of_the_schedule(node, action, k3s, label, is_added):
    report = HealthFinding(HealthKind.REPAIR_PENDING, NAME, Severity.WARNING, PROBLEM, label=label)
    plan = Plan((NodePlan(node, action, ""),), k3s)

    cause = assess(Situation(plan, None, NOW, health=Health((attribute(report),)))).causes[0]

    assert cause.text.endswith(". The schedule reports: it failed: for a reason.") is is_added
    assert (PROBLEM.cure in (cause.cure, cause.details)) is is_added


@pytest.mark.parametrize(
    ("node", "action", "schedule_cure", "cure", "details"),
    [
        pytest.param(HUNG, Action.KEEP, "Rebuild.", "Rebuild.", "", id="the restart has been tried"),
        pytest.param(NOT_READY, Action.KEEP, "Rebuild.", "Rebuild.", f"run {NAME}", id="a run has failed"),
        pytest.param(NOT_READY, Action.KEEP, "", f"run {NAME}", "", id="the schedule has no cure"),
        pytest.param(stopped(1), Action.START, "Wait.", f"start {NAME}", "Wait.", id="the owner may have fixed it"),
    ],
)
def test_better_cure_is_printed_and_the_other_is_a_detail(node, action, schedule_cure, cure, details):
    report = HealthFinding(HealthKind.REPAIR_PENDING, NAME, Severity.WARNING, Problem("", "", schedule_cure), 0, "pve1")
    plan = Plan((NodePlan(node, action, ""),), UP)

    (cause,) = assess(Situation(plan, None, NOW, health=Health((report,)))).causes

    assert cause.cure.endswith(cure)
    assert cause.details.endswith(details)
    assert bool(cause.details) is bool(details)


EXITS = HealthFinding(HealthKind.K3S_RESTARTS, NAME, Severity.ERROR, PROBLEM, label="pve1")


@pytest.mark.parametrize(
    ("node", "k3s", "findings", "why", "is_repeated"),
    [
        pytest.param(NOT_READY, UP, [EXITS], "", True, id="a finding has the reason"),
        pytest.param(NOT_READY, UP, [EXITS._replace(severity=Severity.WARNING)], "", False, id="k3s exited earlier"),
        pytest.param(NOT_READY, DOWN, [], "", True, id="the VM only waits for the cluster"),
        pytest.param(HUNG, DOWN, [], "k3s: it hangs", True, id="the schedule has seen the same outage"),
        pytest.param(HUNG, DOWN, [], "a restart has not helped", False, id="it knows more about the hung server"),
        pytest.param(node_facts(Verdict.ABSENT), UP, [], "", False, id="only it knows why the VM cannot be created"),
    ],
)
def test_report_of_the_schedule_is_left_out_if_it_adds_nothing(node, k3s, findings, why, is_repeated):
    report = HealthFinding(HealthKind.REPAIR_PENDING, NAME, Severity.WARNING, Problem("failed", why), label="pve1")
    plan = Plan((NodePlan(node, Action.KEEP, ""),), k3s)

    assessment = assess(Situation(plan, None, NOW, health=Health((*findings, report))))

    assert (report.problem in assessment.repeated_reports) is is_repeated
