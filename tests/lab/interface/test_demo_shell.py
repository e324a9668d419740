"""The clock of the demo's shell, and its `lab` command."""

import sys
import time
from types import SimpleNamespace

import pytest

from homelab.context.prompts import KEYBOARD_POLLS_PER_S
from pvelab.demo import fast_clock, lab_command
from pvelab.demo.__main__ import main as run_demo
from pvelab.demo.accidents import Accidents, Refused
from pvelab.demo.fast_clock import TERMINAL_PAUSE_S, FastClock
from pvelab.demo.scenarios import SCENARIOS
from pvelab.lab import Lab
from support.clock import SteppingClock

BOOT_S = 300


@pytest.fixture
def pauses(monkeypatch):
    """The real sleeps of every FastClock, whose real time stands still at 0."""
    slept = []
    monkeypatch.setattr(fast_clock, "time", SimpleNamespace(time=lambda: 0.0, sleep=slept.append))
    return slept


def test_list_of_scenarios_fits_a_terminal(capfd, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    assert run_demo(["--list"]) == 0

    lines = capfd.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines if not line.startswith(" ")] == list(SCENARIOS)
    assert max(map(len, lines)) <= 80


def test_ten_minutes_pass_in_seconds_for_every_clock_in_the_directory(tmp_path, pauses):
    FastClock(tmp_path).sleep(600)

    assert FastClock(tmp_path).now() == 600
    assert sum(pauses) < 3


@pytest.mark.usefixtures("pauses")
def test_sleep_does_not_turn_back_a_clock_that_has_passed_its_end(tmp_path, monkeypatch):
    monkeypatch.setattr(fast_clock.time, "sleep", lambda _: FastClock(tmp_path).advance(60))
    clock = FastClock(tmp_path)

    clock.sleep(10)

    assert clock.now() == 60


def test_countdown_on_a_terminal_takes_real_time(tmp_path, pauses):
    FastClock(tmp_path, TERMINAL_PAUSE_S).sleep(1 / KEYBOARD_POLLS_PER_S)

    assert pauses == [1 / KEYBOARD_POLLS_PER_S]


@pytest.mark.parametrize(
    ("crontab", "run_s", "starts_s", "end_s"),
    [
        ("*/2 * * * * homelab --cron", 1, [120, 240, 360], 420),
        ("*/2 * * * * homelab --cron", 130, [120, 360], 490),
        ("3-59/5 * * * * homelab --cron --every 5 # homelab schedule", 1, [300], 420),
        ("# */2 * * * * homelab --cron", 1, [], 420),
        ("", 1, [], 420),
    ],
)
@pytest.mark.usefixtures("pauses")
def test_wait_follows_the_crontab(tmp_path, monkeypatch, crontab, run_s, starts_s, end_s):
    clock = FastClock(tmp_path)
    started = []

    def run(_interval_minutes, _heading):
        started.append(clock.now())
        clock.advance(run_s)

    monkeypatch.setattr(lab_command, "run_on_schedule", run)

    lab_command.wait(tmp_path, 7, lab_command.read_interval_minutes(crontab))

    assert (started, clock.now()) == (starts_s, end_s)


@pytest.mark.parametrize(("crontab", "runs"), [("*/2 * * * * homelab --cron", lab_command.NIGHT_RUNS), ("", 0)])
@pytest.mark.usefixtures("pauses")
def test_night_runs_the_schedule_after_one_oclock_local_time(tmp_path, monkeypatch, capsys, crontab, runs):
    clock = FastClock(tmp_path)
    clock.advance(15 * 3600)
    hours = []
    monkeypatch.setattr(lab_command.subprocess, "run", lambda *_, **__: SimpleNamespace(stdout=crontab))
    monkeypatch.setattr(lab_command, "run_on_schedule", lambda *_: hours.append(time.localtime(clock.now()).tm_hour))

    assert lab_command.main(tmp_path, ["night"]) == 0

    assert hours == [1] * runs
    assert ("homelab restore-volume" in capsys.readouterr().out) == bool(runs)


@pytest.mark.usefixtures("pauses")
def test_silent_runs_share_one_line_with_the_reason(tmp_path, monkeypatch, capsys):
    program = tmp_path / "homelab"
    program.write_text(
        '#!/bin/sh\nprintf x >> "$0.runs"; read -r runs < "$0.runs"\n'
        "case $runs in x) echo stuck >&2; exit 3 ;; xx | xxx) exit 3 ;; xxxx) echo rebuilt ;; esac\n"
    )
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))

    lab_command.wait(tmp_path, 14, 2)

    assert capsys.readouterr().out.splitlines() == [
        "Minute 2: the schedule runs homelab.",
        "stuck",
        f"Minute 4: {lab_command.WAITING}",
        "Minute 8: the schedule runs homelab.",
        "rebuilt",
        f"Minute 10: {lab_command.NOTHING_NEW}",
        "Minute 14: the wait is over.",
    ]


@pytest.mark.parametrize("minutes", ["0", "-1", "1.5", "5m", "1441", ""])
def test_invalid_wait_names_the_range(tmp_path, capsys, minutes):
    with pytest.raises(SystemExit, match="2"):
        lab_command.main(tmp_path, ["wait", minutes])

    assert "from 1 to 1440" in capsys.readouterr().err


@pytest.fixture(scope="module")
def shared_clock():
    return SteppingClock()


@pytest.fixture(scope="module")
def lab(shared_clock):
    with Lab(clock=shared_clock) as started:
        yield started


@pytest.fixture
def accidents(lab):
    lab.reset("self-founded")
    return Accidents(lab)


def running(lab):
    return {vmid for vmid, vm in lab.snapshot()["vms"].items() if vm["status"] == "running"}


@pytest.mark.parametrize(
    ("action", "name", "keeps_running", "boots"),
    [("crash", "pve3", False, True), ("hang", "102", True, True), ("break", "k3s-vm-pve3", False, False)],
)
def test_only_a_broken_os_outlasts_a_restart(lab, shared_clock, accidents, action, name, keeps_running, boots):
    def is_ready():
        return lab.snapshot()["k3s"][0]["nodes"]["k3s-vm-pve3"]["ready"]

    accidents.cause(action, name)
    lab.wait_until(lambda: not is_ready())
    assert (102 in running(lab)) == keeps_running

    lab.shell("pve3", "qm stop 102; qm start 102")
    for _ in range(BOOT_S):
        shared_clock.advance(1)

    assert is_ready() == boots


def test_hosts_are_revived_in_any_order(lab, accidents):
    accidents.cause("kill", "pve2")
    accidents.cause("kill", "pve3")
    assert running(lab) == {100}

    accidents.cause("revive", "pve2")
    lab.wait_until(lambda: running(lab) == {100, 101})
    accidents.cause("revive", "pve3")
    lab.wait_until(lambda: running(lab) == {100, 101, 102})


def test_impossible_fault_is_refused_with_the_possible_names(lab, accidents):
    lab.shell("pve1", "qm create 900 --name other --memory 512; qm start 900")
    accidents.cause("kill", "pve3")
    refusals = {
        ("kill", "pve3"): "Running hosts: pve1, pve2.",
        ("revive", "pve1"): "Dead hosts: pve3.",
        ("hang", "pve3"): "no running VM. Running VMs: k3s-vm-pve1, k3s-vm-pve2, other.",
        ("crash", "pve1"): "several running VMs",
    }

    for (action, name), message in refusals.items():
        with pytest.raises(Refused, match=message):
            accidents.cause(action, name)

    assert running(lab) == {100, 101, 900}
