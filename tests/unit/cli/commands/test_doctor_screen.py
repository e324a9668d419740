"""The last line of `doctor` agrees with the rows above it."""

import json

import pytest

from homelab.cli.commands.doctor.checks import Examination
from homelab.cli.commands.doctor.screen import print_result
from homelab.errors import Problem
from homelab.model import Action, Finding, Outcome, Severity
from homelab.model.assessment import Assessment, Cause, CauseKind
from homelab.model.unfinished import UnfinishedWork, WorkKind
from homelab.report import Report
from unit.builders import node_config, node_plan, stopped
from unit.reported import plan

WORK = UnfinishedWork(WorkKind.RESTORE, "a restore was interrupted", "homelab restore")
UNFINISHED = Cause(CauseKind.UNFINISHED, ("restore",), f"Unfinished: {WORK.what}.", WORK.cure)
STOPPED = Cause(CauseKind.VM_STOPPED, ("k3s-vm-pve1",), "k3s-vm-pve1 is stopped.", vms=("pve1",))
SYMPTOM = Finding("", Problem("k3s does not respond"))
WARNING = Finding("pve1", Problem("the storage is slow"), Severity.WARNING)


def show(report, causes, findings):
    """Print the result for an interrupted restore, which explains why k3s does not respond."""
    report.result.unfinished = (WORK,)
    examination = Examination(plan(node_plan(Action.KEEP, stopped())), Assessment(tuple(causes)), causes, [SYMPTOM])
    return print_result(report, [node_config(1)], [SYMPTOM, *findings], examination=examination)


@pytest.mark.parametrize(
    ("causes", "findings", "labels", "count"),
    [
        ([UNFINISHED], [WARNING], ["warning"], "1 warning"),
        ([UNFINISHED], [], ["ok"], "no other problems"),
        ([UNFINISHED, STOPPED], [], ["problem"], "1 problem"),
    ],
)
def test_last_line_counts_only_the_rows_that_are_shown(capsys, causes, findings, labels, count):
    assert show(Report(), causes, findings) == 1

    above, _, below = capsys.readouterr().out.partition("\n\n")
    *rows, last_line = below.splitlines()
    assert above.startswith(UNFINISHED.text)
    assert [row.split()[1] for row in rows] == labels
    assert last_line == f"Checked 1 host: the cluster is not healthy; {count} found. Nothing was changed."


def test_json_keeps_the_findings_that_the_text_folds_into_a_cause(capsys):
    assert show(Report(is_json=True), [UNFINISHED], [WARNING]) == 1

    findings = json.loads(capsys.readouterr().out)["findings"]
    assert [finding["what"] for finding in findings] == [WORK.what, SYMPTOM.problem.what, WARNING.problem.what]


def test_only_the_row_that_a_cause_repeats_is_left_out(capsys):
    report = Report()
    report.result.add([Outcome.failed("pve2", Problem("VM_MEMORY_2 is invalid"))])

    show(report, [Cause(CauseKind.INVALID_BLOCK, ("pve2",), "VM_MEMORY_2 is invalid.")], [])

    printed = capsys.readouterr().out
    assert (printed.count("VM_MEMORY_2"), printed.count(WORK.what)) == (1, 1)
