"""What phases, steps and waits look like in a pipe and on a terminal."""

import re
from contextlib import ExitStack, contextmanager, suppress

import pytest

from homelab.errors import Interrupted, NodeFailed
from homelab.model import Action, Outcome, Status
from homelab.model.settings import Secret
from homelab.report import Report
from homelab.report.phase_titles import describe_pass
from homelab.report.progress_lines import render_live
from homelab.report.terminal import display_width
from homelab.runtime.clock import Backoff, InterruptibleClock, Interruption, Wait, pause, wait_for
from support.clock import SteppingClock
from support.terminal import terminal
from unit.reported import ABSENT, HEALTHY, UNREACHABLE, plan

CREATION = ("Creating 2 VMs", "Created 2 VMs", ["pve1", "pve2"])


@contextmanager
def running(**options):
    report = Report(**options)
    clock = InterruptibleClock(SteppingClock(), Interruption(), report.refresh_steps)
    with report.show_steps(clock.now), report.details():
        yield report, clock


@pytest.fixture
def xterm(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return terminal("", monkeypatch, columns=60)


def create_vms(report, clock, boot_s=70):
    booted_at = clock.now() + boot_s
    wait = Wait("no SSH", 300, clock, pace=Backoff(5, 5), step="waiting for SSH")
    with report.numbered(1, 3), report.phase(*CREATION), report.at_work("pve1"):
        report.progress("copying the image")
        wait_for(clock.now, lambda now: now >= booted_at, wait)


def test_pipe_gets_the_start_and_end_of_a_phase_and_a_reminder_each_minute(capsys):
    with running() as (report, clock):
        create_vms(report, clock)
        pause(clock, 60, "watching the cluster")

    assert capsys.readouterr().err.splitlines() == [
        "[1/3] Creating 2 VMs...",
        "pve1: waiting for SSH (1m of at most 5m so far)",
        "[1/3] Created 2 VMs (1m 10s)",
        "watching the cluster for 1m",
    ]


@pytest.mark.parametrize("option", ["is_quiet", "is_cron"])
def test_quiet_run_only_logs_its_progress(capsys, caplog, option):
    caplog.set_level("INFO", "homelab")
    with running(**{option: True}) as (report, clock):
        create_vms(report, clock)

    assert capsys.readouterr() == ("", "")
    assert caplog.messages[1:] == ["pve1: copying the image", "pve1: waiting for SSH", "[1/3] Created 2 VMs (1m 10s)"]


@pytest.mark.parametrize(("boot_s", "waits"), [(0, 0), (30, 1)])
def test_verbose_run_prints_each_step_and_only_real_waits(capsys, boot_s, waits):
    with running(is_verbose=True) as (report, clock):
        create_vms(report, clock, boot_s)

    printed = capsys.readouterr().err
    assert (printed.count("pve1: copying the image"), printed.count("waiting for SSH")) == (1, waits)


def test_terminal_counts_each_wait_and_keeps_one_line_for_the_phase(xterm):
    with xterm as screen, running() as (report, clock):
        create_vms(report, clock)
        pause(clock, 60, "watching the cluster")

    finished = "[1/3] Created 2 VMs                                  1m 10s"
    assert [
        "[1/3] Creating 2 VMs                                    15s",
        "      pve1  waiting for SSH               15s of at most 5m",
        "",
    ] in screen.frames
    assert [finished, "watching the cluster                              25s of 1m", ""] in screen.frames
    assert screen.frames[-1] == [finished, ""]


def failing(*nodes):
    return lambda report: report.add(Outcome(node, Status.FAILED, "no space") for node in nodes)


def raising(error):
    def work(report):
        report.result.is_interrupted = isinstance(error, Interrupted)
        raise error

    return work


@pytest.mark.parametrize(
    ("work", "line"),
    [
        (failing("pve3"), "Created 2 VMs"),
        (failing("pve2"), "Creating 2 VMs: failed for pve2"),
        (failing("pve1", "pve2"), "Creating 2 VMs: failed"),
        (Report.fail_phase, "Creating 2 VMs: failed"),
        (raising(NodeFailed("no space")), "Creating 2 VMs: failed"),
        (raising(Interrupted("interrupted")), "Creating 2 VMs: interrupted"),
        (raising(KeyboardInterrupt()), "Creating 2 VMs: interrupted"),
    ],
)
def test_only_a_phase_that_succeeded_reads_as_finished(capsys, work, line):
    errors = suppress(NodeFailed, Interrupted, KeyboardInterrupt)
    with running() as (report, _), errors, report.phase(*CREATION, is_result=True):
        work(report)

    out, err = capsys.readouterr()
    assert err.splitlines() == ["Creating 2 VMs...", f"{line} (<1s)"]
    assert out == ("Created 2 VMs.\n" if line == "Created 2 VMs" else "")


def test_phase_that_outlives_the_command_ends_once_as_interrupted(capsys):
    with ExitStack() as abandoned, running() as (report, _):
        abandoned.enter_context(report.phase(*CREATION))

    assert capsys.readouterr().err.splitlines()[1:] == ["Creating 2 VMs: interrupted (<1s)"]


def test_warning_stays_above_the_live_area_and_a_prompt_hides_that_area(xterm):
    with xterm as screen, running() as (report, clock), report.phase(*CREATION):
        report.warn("little space")
        with report.hide_steps():
            clock.sleep(7)
        clock.sleep(1)

    assert "7s" not in screen.text
    assert ["warning: little space", f"{'Creating 2 VMs':<57}8s", ""] in screen.frames


@pytest.mark.parametrize("no_color", ["", "1"])
def test_text_is_neither_markup_nor_a_control_code_nor_a_secret(xterm, monkeypatch, no_color):
    monkeypatch.setenv("NO_COLOR", no_color)
    text = "[red]{0}\x1b[2J\n hunter2"
    with xterm as screen, running(secrets=(Secret("hunter2"),)) as (report, _), report.phase(text, text):
        report.progress(text)

    assert "  [red]{0}\\x1b[2J ***" in screen.frames[1]
    assert "hunter2" not in screen.text and "\x1b[2J" not in screen.text
    assert bool(re.search(r"\x1b\[[\d;]*m", screen.text)) == (not no_color)


@pytest.mark.parametrize("count", [1, 30])
@pytest.mark.parametrize(("columns", "height"), [(79, 23), (200, 50), (30, 5), (2, 1), (0, 0)])
def test_live_area_fits_any_terminal(columns, height, count):
    tasks = [(f"vm{number}", "running 設定.sh " * 20, "3s of at most 5m") for number in range(count)]

    rows = render_live([("[1/3] ", "Creating VMs", "3s")], tasks, columns, height)

    lines = ["".join(text for text, _ in row) for row in rows]
    assert len(lines) <= height
    assert all(display_width(line) <= columns for line in lines)
    if count > height > 1:
        assert lines[-1].strip() == f"and {count - height + 2} more"


def test_title_of_a_pass_names_only_the_vms_that_change():
    assert describe_pass(plan(HEALTHY, UNREACHABLE)) is None
    assert describe_pass(plan(HEALTHY._replace(action=Action.START), ABSENT, UNREACHABLE)) == (
        "Creating k3s-vm-pve2, starting k3s-vm-pve1",
        "Created k3s-vm-pve2, started k3s-vm-pve1",
        ["pve1", "pve2"],
    )
