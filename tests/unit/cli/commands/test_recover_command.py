"""How `homelab recover` ends when it is interrupted, given up, or cannot reach the schedule."""

import logging
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.cli.commands import recover
from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.context.cluster_lock import ClusterLock
from homelab.errors import CannotBegin, ExitCode, Failed, Interrupted, NoNodeReached, Problem
from homelab.model.recovery_step import Act, ActKind
from homelab.operations.recover.progress import Halt
from homelab.report import Report
from homelab.report.step_report import StepReport
from homelab.runtime import activity
from homelab.state.journal import Journal
from homelab.state.records import recovery_progress
from homelab.state.records.recovery_progress import Progress
from support.changes import replace
from unit.builders import config, node_config
from unit.contexts import context

REBUILD = Act(ActKind.HOMELAB, ("rebuild", "k3s-vm-pve3"))


@pytest.fixture
def opened(tmp_path, monkeypatch):
    """The context of a recovery that has one step left."""
    plain = context(Mock(["links", "listed_vms"], links={"pve1": None}, listed_vms=()), state_dir=tmp_path)
    journal = Journal(tmp_path / "journal.jsonl", plain.clock)
    recovery_progress.record(journal, Progress([REBUILD], {"k3s-vm-pve3": "pve3"}, {}))
    lock = Mock(ClusterLock, **{"find_recovery.return_value": ""})
    monkeypatch.setattr(recover.aftermath, "record", lambda *_: "")
    monkeypatch.setattr(recover.unused_hosts, "describe", lambda *_: [])
    monkeypatch.setattr(recover.choice, "begin", lambda *_: None)
    monkeypatch.setattr(recover.installation, "is_on_schedule_host", lambda: False)
    monkeypatch.setattr(recover.remote_schedule, "load_settings", lambda *_: None)
    monkeypatch.setattr(recover.remote_schedule, "exchange_now", lambda *_, **__: Problem("pve1 does not answer"))
    return replace(plain, journal=journal, cluster_lock=lock)


def run(opened, *words):
    parser = CommandParser("recover", "recover")
    recover.add_arguments(parser)
    app = Mock(App, report=Report(), clock=opened.clock, open_context=lambda **_: nullcontext(opened))
    return recover.run(parser.parse_argv(list(words)), app)


def test_schedules_own_copy_refuses_because_its_edits_would_be_overwritten(opened, monkeypatch):
    monkeypatch.setattr(recover.installation, "is_on_schedule_host", lambda: True)

    with pytest.raises(CannotBegin, match="the schedule's copy"):
        run(opened)


@pytest.mark.parametrize(("count", "heading"), [(1, "Recover your only host"), (3, "Recover from a disaster")])
def test_owner_of_a_home_without_any_host_is_sent_to_the_procedure(opened, count, heading):
    opened.pve.links = {}

    with pytest.raises(NoNodeReached) as refusal:
        run(replace(opened, config=config(*map(node_config, range(1, count + 1)))))

    assert heading in refusal.value.cure


def test_interrupted_step_keeps_the_recovery_and_says_how_to_resume(opened, monkeypatch):
    monkeypatch.setattr(recover.progress, "advance", lambda *_, **__: REBUILD)
    monkeypatch.setattr(recover, "_run_command", lambda *_: ExitCode.INTERRUPTED)

    with pytest.raises(Interrupted) as stop:
        run(opened)

    assert stop.value.cure.endswith(" recover")
    assert recovery_progress.find_unfinished(opened.journal).remaining == [REBUILD]


def test_step_that_fails_stops_the_recovery_and_abandoning_it_needs_no_schedule(opened, monkeypatch):
    monkeypatch.setattr(recover.progress, "advance", lambda *_, **__: REBUILD)
    monkeypatch.setattr(recover, "_run_command", lambda *_: ExitCode.PARTLY)

    with pytest.raises(Failed, match="exit code 3"):
        run(opened)

    assert (run(opened, "--abandon"), recovery_progress.find_unfinished(opened.journal)) == (ExitCode.OK, None)


def test_dry_run_takes_no_step(opened, monkeypatch):
    advance = Mock(recover.progress.advance)
    monkeypatch.setattr(recover.progress, "advance", advance)

    assert (run(opened, "--dry-run"), advance.called) == (ExitCode.OK, False)


def test_recovery_is_only_partly_done_while_the_schedule_does_not_know_of_it(opened, monkeypatch, capsys):
    monkeypatch.setattr(recover.progress, "advance", lambda *_, **__: Halt.FINISHED)

    assert run(opened) == ExitCode.PARTLY
    assert "self-repair stays paused" in capsys.readouterr().err


def test_abandoning_lifts_the_pause_although_the_schedule_does_not_answer(opened, monkeypatch, capsys):
    schedule = opened.config.schedule._replace(machine="pve1", public_key="ssh-ed25519 AAAA homelab-schedule-1")
    opened = replace(opened, config=replace(opened.config, schedule=schedule))
    resume = Mock(recover.schedule_control.resume)
    monkeypatch.setattr(recover.schedule_control, "resume", resume)

    assert (run(opened, "--abandon", "--dry-run"), resume.called) == (0, False)
    assert (run(opened, "--abandon"), run(opened, "--abandon")) == (0, 0)

    resume.assert_called_once_with(opened, "homelab-schedule-1", is_forced=True)
    opened.cluster_lock.end_recovery.assert_called_once()
    assert capsys.readouterr().out.endswith("No recovery is unfinished.\n")


def test_advice_of_a_step_goes_only_to_the_log(capsys, monkeypatch):
    transcript = Mock(logging.Logger)
    monkeypatch.setattr(activity, "transcript", transcript)
    report = StepReport()

    report.say_verbatim("a table")
    report.note("a note")
    report.warn("a text")
    report.warn(Problem("a problem"))

    assert "".join(capsys.readouterr()) == ""
    logged = [call.args[1] for call in transcript.info.call_args_list]
    assert logged == ["a table", "a note", "warning: a text", "warning: a problem"]
