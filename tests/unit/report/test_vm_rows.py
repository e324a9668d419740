"""On a terminal, each VM gets one row."""

import logging

import pytest

from homelab.errors import Problem
from homelab.model import Action, NodePlan, Outcome, OutcomeKind, Rule, Status, Verdict
from homelab.report import Report
from homelab.report.terminal import Output
from homelab.vm_manager.result import report_kept
from unit.builders import node_facts, node_plan, vm
from unit.reported import FULL, HEALTHY, OK, plan

NEW = node_plan(Action.CREATE, node_facts(Verdict.ABSENT))
WELL = OK._replace(kind=OutcomeKind.HEALTHY, brief="healthy")
JOINED = WELL._replace(what="k3s-vm-pve1 already in cluster, skipping", brief="in the cluster")
NOT_READY = Outcome("pve1", Status.OK, "k3s-vm-pve1 is not Ready", kind=OutcomeKind.FOUND_RUNNING)
READY = Outcome("pve1", Status.CHANGED, "k3s-vm-pve1 is Ready again")
REBUILT = Outcome("pve1", Status.CHANGED, "rebuilt (it was off)", cure="Run undo.", is_advice=True, brief="rebuilt")
KEPT = Outcome("pve1", Status.OK, "VM k3s-vm-pve1 (vmid=107) kept /home")
WARNING = Outcome("pve1", Status.SKIPPED, "pve1 lost a package", cure="Install it.")
LOSS = WARNING._replace(details=("Only on the old disk: package jq.",))
HUNG = Outcome("pve1", Status.FAILED, "not joined", "timed out", brief="k3s-vm-pve1 hangs", state="not responding")
BROKEN = Outcome("pve1", Status.FAILED, "pve1 broke")


@pytest.fixture
def finish(monkeypatch, capsys):
    monkeypatch.setattr(Output, "is_terminal", lambda _self: True)

    def run(outcomes, node=HEALTHY, is_running=None, **options):
        report = Report(**options)
        report.show_plan(plan(node))
        report.add(outcomes)
        if is_running is not None:
            report.result.record_final_state(node, is_running=is_running)
        report.finish()
        return capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("outcomes", "rows", "problems"),
    [
        ([WELL, JOINED], ["k3s-vm-pve1  ok       healthy"], ""),
        ([Outcome("k3s", Status.SKIPPED, "not set")], ["k3s  skipped  not set"], ""),
        ([NOT_READY], ["k3s-vm-pve1  ok       not Ready"], ""),
        ([NOT_READY, READY], ["k3s-vm-pve1  changed  Ready again"], ""),
        ([WELL, READY, KEPT], ["k3s-vm-pve1  changed  Ready again", " " * 22 + "kept /home"], ""),
        (
            [REBUILT, LOSS, READY],
            ["k3s-vm-pve1  changed  rebuilt; Ready again", "  Only on the old disk: package jq.", "  Run undo."],
            "",
        ),
        ([WELL, WARNING], ["k3s-vm-pve1  ok       healthy", ""], "warning: pve1 lost a package\n  Install it.\n"),
        ([WELL, HUNG], ["k3s-vm-pve1  FAILED   not responding", ""], "error: k3s-vm-pve1 hangs\n"),
        (
            [BROKEN._replace(state="rolled back"), READY._replace(kind=OutcomeKind.READY_AGAIN)],
            ["k3s-vm-pve1  FAILED   rolled back; Ready again", ""],
            "error: pve1 broke\n",
        ),
        ([WELL, BROKEN._replace(node="k3s")], ["k3s-vm-pve1  ok       healthy", ""], "error: pve1 broke\n"),
        (
            [BROKEN._replace(what="k3s-vm-pve1 is not Ready: pve1 broke", fault="pve1 broke", state="not Ready")],
            ["k3s-vm-pve1  FAILED   not Ready", ""],
            "error: pve1 broke\n",
        ),
        (
            [BROKEN._replace(what="k3s-vm-pve1 is not joined: pve1 broke", fault="pve1 broke")],
            ["k3s-vm-pve1  FAILED   state unknown", ""],
            "error: k3s-vm-pve1 is not joined: pve1 broke\n",
        ),
    ],
)
def test_outcomes_of_a_vm_share_one_row(finish, outcomes, rows, problems):
    out, err = finish(outcomes)

    assert (out.splitlines()[:-2], err) == (rows, problems)


@pytest.mark.parametrize(
    ("node", "outcomes", "is_running", "state"),
    [
        (NEW, [], None, "not created"),
        (NEW._replace(action=Action.NOTHING, problem=FULL), [], None, "not created"),
        (HEALTHY._replace(problem=FULL), [], True, "left unchanged"),
        (HEALTHY._replace(problem=FULL), [READY], True, "still running"),
        (HEALTHY._replace(action=Action.START, problem=FULL), [], False, "not running"),
        (HEALTHY, [NOT_READY], True, "not Ready"),
        (HEALTHY, [], None, "state unknown"),
    ],
)
def test_failed_row_has_the_state_of_the_vm(finish, node, outcomes, is_running, state):
    assert f"k3s-vm-pve1  FAILED   {state}" in finish([*outcomes, BROKEN], node, is_running).out.splitlines()


@pytest.mark.parametrize(
    ("reason", "rule", "error"),
    [
        ("VM is locked", None, "k3s-vm-pve1 is locked"),
        ("pve1 is offline", None, "pve1 is offline"),
        ("pve1 is offline", Rule.ASKED, "cannot mend pve1: pve1 is offline"),
    ],
)
def test_error_of_an_unexamined_vm_is_its_cause_unless_a_request_was_refused(finish, reason, rule, error):
    facts = node_facts(Verdict.UNKNOWN, vm())._replace(reason=reason)
    node = NodePlan(facts, Action.NOTHING, reason, Problem("cannot mend pve1", reason), rule)

    out, err = finish(report_kept(node).outcomes, node)

    assert (out.splitlines()[0], err) == ("k3s-vm-pve1  FAILED   left unchanged", f"error: {error}\n")


def test_log_has_what_the_terminal_leaves_out(finish, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("homelab.transcript"), "handlers", [caplog.handler])
    with caplog.at_level(logging.INFO, "homelab.transcript"):
        finish([WELL, JOINED, LOSS, HUNG])

    assert [text for text in (WELL.what, JOINED.what, LOSS.cure, HUNG.why) if text not in caplog.text] == []


@pytest.mark.parametrize("option", ["is_cron", "is_verbose"])
def test_cron_and_verbose_keep_the_full_text_on_a_terminal(finish, option):
    assert REBUILT.what in finish([REBUILT], **{option: True}).out
