"""Checks the order of the runner's steps, and that each one can stop those after it."""

import os
import signal
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from homelab import config
from homelab.context import opened
from homelab.context.prompts import Countdown, Question
from homelab.errors import ExitCode, Interrupted
from homelab.k3s_manager import K3sManager
from homelab.model.settings import Via
from homelab.operations import runner
from homelab.operations.runner import Procedure, SafetyBackup
from homelab.report import Report
from homelab.runtime import clock
from homelab.runtime.clock import handle_termination_signals
from support.clock import SteppingClock
from support.terminal import terminal


@pytest.fixture
def open_context(lab, shared_clock, tmp_path, monkeypatch):
    lab.reset("healthy")
    for name in list(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    settings = config.load(lab.write_env(tmp_path / "lab.env"), Via.API)
    with ExitStack() as stack:
        yield lambda ask=None, is_dry_run=False: stack.enter_context(
            opened(settings, Via.API, Report(ask=ask), shared_clock, is_dry_run=is_dry_run)
        )


def must_not_run(*_):
    pytest.fail("this step must not run")


def press_ctrl_c(_question):
    raise KeyboardInterrupt


def test_lock_is_taken_after_the_question_and_the_backup_before_the_work(lab, open_context):
    steps = []

    def step(name, result=None):
        return lambda *_: steps.append((name, bool(lab.snapshot()["pools"]))) or result

    context = open_context(step("ask", "y"))
    backup = SafetyBackup("test", K3sManager(context), lambda: None, step("backup"))
    procedure = Procedure(step("work"), (), Question("Start?"), step("prepare"), backup, step("conclude", 7))

    assert runner.run(context, "upgrade", lambda: procedure) == 7
    assert steps == [("ask", False), ("prepare", True), ("backup", True), ("work", True), ("conclude", True)]


@pytest.mark.parametrize(
    ("ask", "is_dry_run", "code"),
    [(lambda _: "n", False, ExitCode.FAILED), (press_ctrl_c, False, ExitCode.INTERRUPTED), (must_not_run, True, 0)],
    ids=["declined", "ctrl-c", "dry-run"],
)
def test_operation_that_is_not_confirmed_only_shows_its_plan(lab, open_context, ask, is_dry_run, code):
    context = open_context(ask, is_dry_run)
    procedure = Procedure(must_not_run, ["The plan."], Question("Start?"), prepare=must_not_run)

    assert runner.run(context, "upgrade", lambda: procedure) == code
    assert "The plan." in context.report.printed
    assert lab.writes == []


def test_ctrl_c_cancels_the_countdown(lab, open_context):
    context = open_context()
    clock = SteppingClock()
    clock.subscribe(lambda: signal.raise_signal(signal.SIGINT))
    procedure = Procedure(must_not_run, confirmation=Countdown("Starting", clock))

    with pytest.MonkeyPatch.context() as patch, terminal("", patch), handle_termination_signals():
        code = runner.run(context, "renew", lambda: procedure)

    assert (code, lab.writes) == (ExitCode.INTERRUPTED, [])


def test_dry_run_can_neither_lock_nor_write(lab, open_context):
    context = open_context(is_dry_run=True)

    for write in (context.cluster_lock.acquire, lambda: context.pve.stop_vm("pve3", 102)):
        with pytest.raises(RuntimeError, match="dry run"):
            write()

    assert lab.writes == []


def test_dry_run_notices_a_run_on_this_machine_that_holds_the_lock(open_context):
    open_context().cluster_lock.acquire()

    other_run = open_context(is_dry_run=True).other_run

    assert other_run.what == "another run is in progress"
    assert str(os.getpid()) in other_run.why


def test_resumed_operation_keeps_its_first_backup_and_warns_if_that_is_gone(open_context, tmp_path):
    context = open_context()
    backup = SafetyBackup("test", K3sManager(context), lambda: tmp_path / "gone.tar", must_not_run)

    assert runner.confirm_and_run(context, Procedure(lambda: None, backup=backup))
    assert "gone.tar is not available" in context.report.warnings[0]


@pytest.mark.parametrize("receiver", [threading.main_thread, threading.current_thread], ids=["waiting", "working"])
def test_ctrl_c_lets_the_current_step_end_and_starts_no_other(open_context, monkeypatch, receiver):
    context = open_context()
    is_noticed = threading.Event()
    monkeypatch.setattr(Report, "on_interrupt", lambda _: is_noticed.set())
    is_waiting = threading.Event()
    start_thread = clock.start_thread

    def start_watched_thread(work, name):
        has_ended = start_thread(work, name)
        return SimpleNamespace(wait=lambda timeout_s: is_waiting.set() or has_ended.wait(timeout_s))

    monkeypatch.setattr(clock, "start_thread", start_watched_thread)
    ended = []

    def prepare():
        is_waiting.wait()  # on a busy machine, the main thread may still be starting this one
        signal.pthread_kill(receiver().ident, signal.SIGINT)
        ended.append(is_noticed.wait(60))  # the limit only keeps a failing test from hanging

    with handle_termination_signals(), pytest.raises(Interrupted):
        runner.confirm_and_run(context, Procedure(must_not_run, prepare=prepare))

    assert ended == [True]
