"""A terminal gives each reason once, and lays out problems for a reader. Pipes and the log keep the full text."""

import io
import logging

import pytest

from homelab.errors import Failed, Problem
from homelab.model import Action, NodePlan, Outcome, Rule, Severity, Status, Verdict
from homelab.model.health import TWO_SERVERS, Health, HealthFinding, HealthKind
from homelab.report import Report
from homelab.report.printer import Printer
from homelab.report.terminal import Output
from homelab.runtime.invocation import command
from support.changes import replace
from unit.builders import node_facts, vm
from unit.reported import FULL, HEALTHY, plan

TITLE = "VM k3s-vm-pve1 (vmid=107)"
POWER_CUT = "VM is stopped, probably after a power cut"
TOO_FEW = HealthFinding(HealthKind.REDUNDANCY, TWO_SERVERS, Severity.WARNING, Problem("too few", "two", "Add one."))
ONE_DNS = HealthFinding(HealthKind.SYSTEM_REPLICAS, "", Severity.WARNING, Problem("one DNS pod", "", "Scale it."))
SERVER_DOWN = HealthFinding(HealthKind.REDUNDANCY, "vm2", Severity.WARNING, Problem("vm2 is down", "", "Start it."))


@pytest.fixture(autouse=True)
def terminal(monkeypatch):
    monkeypatch.setattr(Output, "is_terminal", lambda _self: True)
    monkeypatch.setattr(Report, "columns", 60)


@pytest.fixture
def log(caplog, monkeypatch):
    written = io.StringIO()
    caplog.set_level(logging.INFO, "homelab.transcript")
    monkeypatch.setattr(logging.getLogger("homelab.transcript"), "handlers", [logging.StreamHandler(written)])
    return written


def stopped(number, reason, rule=Rule.POWER_CUT, **power):
    facts = node_facts(Verdict.STOPPED, vm(), number=number)
    facts = facts._replace(reason="VM is stopped", power=replace(facts.power, **power))
    return NodePlan(facts, Action.START, reason, rule=rule)


@pytest.mark.parametrize(
    ("nodes", "lines"),
    [
        (
            [stopped(1, f"{POWER_CUT}; it is a server")._replace(server_role="it is a server"), stopped(2, POWER_CUT)],
            ["2 VMs are stopped, probably after a power cut."],
        ),
        (
            [stopped(1, POWER_CUT), stopped(2, "VM is stopped; its last start failed", start_failure=object())],
            ["k3s-vm-pve1 is stopped, probably after a power cut.", "k3s-vm-pve2 is stopped; its last start failed."],
        ),
        (
            [stopped(number, "VM is stopped; it is adopted", Rule.BY_HAND) for number in (1, 2)],
            ["k3s-vm-pve1, k3s-vm-pve2: VM is stopped; it is adopted."],
        ),
        (
            [stopped(1, "a rebuild is unfinished", None)._replace(note="it has a disk", alternative="Or stop it.")],
            ["k3s-vm-pve1: a rebuild is unfinished.", "  It has a disk.", "  Or stop it."],
        ),
    ],
)
def test_each_reason_is_given_once_and_logged_for_each_vm(capsys, log, nodes, lines):
    report = Report()

    report.show_plan(plan(*nodes))
    report.show_plan(plan(*nodes))

    assert capsys.readouterr().err.splitlines() == lines
    assert all(f"{node.label}: start: {node.reason}" in log.getvalue() for node in nodes)


@pytest.mark.parametrize(
    ("is_quiet", "reason", "is_shown"), [(False, "a", True), (False, "b", False), (True, "a", False)]
)
def test_row_may_drop_only_a_reason_that_the_screen_has_shown(is_quiet, reason, is_shown):
    report = Report(is_quiet=is_quiet)

    report.show_plan(plan(stopped(1, "a", Rule.START)))

    assert report.has_explained(stopped(1, reason, Rule.START)) is is_shown


@pytest.mark.parametrize(
    ("problem", "lines"),
    [
        (FULL, ["error: storage tank is full: 1 GiB is free", "  free some space on tank"]),
        (
            Problem("pve1: no bridge", "it has none", "Add it."),
            ["error: pve1: no bridge", "  It has none.", "  Add it."],
        ),
        (Problem("it broke", "x" * 43), [f"error: it broke: {'x' * 43}"]),
        (Problem("it broke", "x" * 44), ["error: it broke", f"  {'x' * 44}."]),
        (Problem("it broke", "qm said: no\nerror: forged"), ["error: it broke", "  qm said: no error: forged."]),
        (Problem(f"{TITLE} broke", f"{TITLE} is old"), ["error: k3s-vm-pve1 broke: k3s-vm-pve1 is old"]),
        (Problem("VM k3s-vm-pve1 (vmid=200) is foreign"), ["error: VM k3s-vm-pve1 (vmid=200) is foreign"]),
        (Problem(f"{TITLE} or VM k3s-vm-pve1 (vmid=9)"), [f"error: {TITLE} or VM k3s-vm-pve1 (vmid=9)"]),
    ],
)
def test_error_is_a_headline_its_cause_and_its_cure(capsys, problem, lines):
    report = Report()
    report.show_plan(plan(HEALTHY))

    report.problem(problem)

    assert capsys.readouterr().err.splitlines() == lines


def test_printer_that_knows_no_vms_keeps_their_vmids(capsys):
    Printer().problem(Problem(f"{TITLE} broke"))

    assert capsys.readouterr().err == f"error: {TITLE} broke\n"


def tell_everything(report):
    report.show_plan(plan(HEALTHY))
    report.note("the long route", brief="the gist")
    report.warn(Problem(f"{TITLE} is slow", "disk: busy"), is_consequence=True)
    report.show_health(Health((TOO_FEW,)))
    report.problem(Problem(f"{TITLE} broke", "qm: no"))
    report.exit_code_of(lambda: 0)


FULL_TEXTS = ("the long route", f"{TITLE} is slow: disk: busy", "too few: two", "Add one.", f"{TITLE} broke: qm: no")


def test_log_has_what_the_terminal_shortens(capsys, log):
    tell_everything(Report())

    screen = capsys.readouterr().err
    assert "the gist" in screen
    assert [text for text in FULL_TEXTS if text in screen or text not in log.getvalue()] == []


@pytest.mark.parametrize("option", ["is_verbose", "is_json"])
def test_verbose_and_json_keep_the_full_text_on_a_terminal(capsys, option):
    tell_everything(Report(**{option: True}))

    screen = capsys.readouterr().err
    assert [text for text in FULL_TEXTS if text not in screen] == []


@pytest.mark.parametrize(
    ("findings", "lines", "pronoun"),
    [
        ((TOO_FEW,), ["warning: too few"], "that"),
        (
            (TOO_FEW, SERVER_DOWN, ONE_DNS),
            ["warning: vm2 is down", "  Start it.", "warning: too few", "warning: one DNS pod"],
            "these",
        ),
    ],
)
def test_standing_advice_gets_one_line_each_and_one_pointer(capsys, findings, lines, pronoun):
    report = Report()

    report.show_health(Health(findings))

    assert capsys.readouterr().err.splitlines() == [*lines, f"  To fix {pronoun}, see `{command('status --details')}`."]
    assert set(report.warnings) == {finding.text for finding in findings}


def finish_with_failure(report):
    report.add([Outcome("k3s", Status.FAILED, "the cause")])
    return report.finish()


def abort(_report):
    raise Failed("the cause")


@pytest.mark.parametrize("end", [finish_with_failure, abort])
def test_consequence_follows_its_cause_however_the_command_ends(capsys, end):
    report = Report()
    report.warn("the consequence", is_consequence=True)

    report.exit_code_of(lambda: end(report))

    assert capsys.readouterr().err == "error: the cause\nwarning: the consequence\n"


@pytest.mark.parametrize(
    ("action", "before", "after"),
    [(Action.REPLACE, "k3s-vm-pve1 is off.", ""), (Action.START, "pve1: start: VM is off", "k3s-vm-pve1 is off.\n")],
)
def test_reason_of_a_rebuild_is_not_repeated_after_its_question(capsys, action, before, after):
    report = Report()
    node = stopped(1, "VM is off", Rule.FORCED)._replace(action=action)

    text = report.describe_in_advance(node)
    report.show_plan(plan(node))

    assert (text, capsys.readouterr().err) == (before, after)
