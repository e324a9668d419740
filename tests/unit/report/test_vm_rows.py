"""On a terminal, each VM gets one row."""

import logging

import pytest

from homelab.model import Outcome, OutcomeKind, Status
from homelab.report import Report
from homelab.report.terminal import Output
from unit.reported import HEALTHY, OK, plan

WELL = OK._replace(kind=OutcomeKind.HEALTHY, brief="healthy")
JOINED = WELL._replace(what="k3s-vm-pve1 already in cluster, skipping", brief="in the cluster")
NOT_READY = Outcome("pve1", Status.OK, "k3s-vm-pve1 is not Ready", kind=OutcomeKind.FOUND_RUNNING)
READY = Outcome("pve1", Status.CHANGED, "k3s-vm-pve1 is Ready again")
REBUILT = Outcome("pve1", Status.CHANGED, "rebuilt (it was off)", cure="Run undo.", is_advice=True, brief="rebuilt")
KEPT = Outcome("pve1", Status.OK, "VM k3s-vm-pve1 (vmid=107) kept /home")
WARNING = Outcome("pve1", Status.SKIPPED, "pve1 lost a package", cure="Install it.")
LOSS = WARNING._replace(details=("Only on the old disk: package jq.",))
HUNG = Outcome("pve1", Status.FAILED, "not joined", "timed out", brief="k3s-vm-pve1 hangs")


@pytest.fixture
def finish(monkeypatch, capsys):
    monkeypatch.setattr(Output, "is_terminal", lambda _self: True)

    def run(outcomes, **options):
        report = Report(**options)
        report.show_plan(plan(HEALTHY))
        report.add(outcomes)
        report.finish()
        return capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("outcomes", "rows", "problems"),
    [
        ([WELL, JOINED], ["k3s-vm-pve1  ok       healthy"], ""),
        ([NOT_READY], ["k3s-vm-pve1  ok       not Ready"], ""),
        ([NOT_READY, READY], ["k3s-vm-pve1  changed  Ready again"], ""),
        ([WELL, READY, KEPT], ["k3s-vm-pve1  changed  Ready again", " " * 22 + "kept /home"], ""),
        (
            [REBUILT, LOSS, READY],
            ["k3s-vm-pve1  changed  rebuilt; Ready again", "  Only on the old disk: package jq.", "  Run undo."],
            "",
        ),
        ([WELL, WARNING], ["k3s-vm-pve1  ok       healthy"], "warning: pve1 lost a package\n  Install it.\n"),
        ([WELL, HUNG], ["k3s-vm-pve1  FAILED   see the error below"], "error: k3s-vm-pve1 hangs\n"),
    ],
)
def test_outcomes_of_a_vm_share_one_row(finish, outcomes, rows, problems):
    out, err = finish(outcomes)

    assert (out.splitlines()[:-2], err) == (rows, problems)


def test_log_has_what_the_terminal_leaves_out(finish, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("homelab.transcript"), "handlers", [caplog.handler])
    with caplog.at_level(logging.INFO, "homelab.transcript"):
        finish([WELL, JOINED, LOSS, HUNG])

    assert [text for text in (WELL.what, JOINED.what, LOSS.cure, HUNG.why) if text not in caplog.text] == []


@pytest.mark.parametrize("option", ["is_cron", "is_verbose"])
def test_cron_and_verbose_keep_the_full_text_on_a_terminal(finish, option):
    assert REBUILT.what in finish([REBUILT], **{option: True}).out
