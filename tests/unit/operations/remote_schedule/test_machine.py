"""What the owner's computer makes of the answers of the schedule's machine."""

import json
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab import config
from homelab.cli import remote_schedule
from homelab.cli.app import main
from homelab.cli.commands.schedule import remote_health
from homelab.errors import Failed, TimedOut
from homelab.k3s_manager.backup import directory, retention
from homelab.model import DAY_S
from homelab.model.run_result import SCHEDULE_PAUSED, TOKEN_REVOKED
from homelab.model.settings import Via
from homelab.operations.remote_schedule import backups, launcher, protocol
from homelab.operations.remote_schedule.machine import BOOTSTRAP, Machine, connect
from homelab.report import Report
from homelab.runtime.clock import SystemClock
from homelab.state.records.repairs import Outage, Remedy, Symptom
from homelab.state.schedule.installation import Receipt
from homelab.state.schedule.last_scheduled_run import ScheduledRun
from support.remote_schedule import KEY, NAME, STATE

NOW = 1_800_000_000
CLOCK = Mock(SystemClock, now=lambda: NOW)
FIELDS = protocol.format_state(STATE, NOW)


@pytest.fixture
def machine(shell):
    return Machine("me@nas", NAME, shell, CLOCK)


def test_times_are_converted_to_the_clock_of_this_computer(machine, shell):
    def times(now):
        return {
            "installed_at": now - 900,
            "logged_at": now - 5,
            "last_run": ScheduledRun(now - 40, 3, None, 2, False, "a limit"),
            "last_repair": Outage("vm", Symptom.HUNG, now - 300, Remedy.RESTART, now - 60),
        }

    shell.answer_state(5000, **times(5000))

    assert machine.read_state() == STATE._replace(**times(NOW))


def test_greeting_control_characters_and_excess_are_dropped(machine, shell):
    shell.answer(f"Welcome!\n{json.dumps(FIELDS | {'version': chr(27) + '9' * 9999, 'log_age_s': 1e300})}\n")

    state = machine.read_state()

    assert (state.version, state.logged_at) == ("9" * 499, NOW - protocol.MAX_AGE_S)


@pytest.mark.parametrize(
    "answer",
    [
        None,
        [],
        {},
        *(FIELDS | bad for bad in ({"run": 1}, {"version": 1}, {"log_age_s": "x"}, {"public_key": f"{KEY}\nx"})),
    ],
)
def test_malformed_answer_is_an_error(machine, shell, answer):
    shell.answer(json.dumps(answer))

    with pytest.raises(Failed, match="not readable"):
        machine.read_state()


@pytest.mark.parametrize(
    ("code", "stderr", "words"),
    [
        (127, "python3: command not found", "needs Python 3.11 or newer\nInstall it"),
        (
            launcher.NO_PACKAGES,
            "Retrying\nERROR: No matching distribution",
            "nas: No matching distribution\nCheck that it reaches",
        ),
        (launcher.NO_PACKAGES, "ERROR: No matching distribution", "Update homelab on this computer"),
        (launcher.NOT_WRITABLE, "[Errno 28] No space left", "nas: No space left\nCheck the free space"),
        (137, "", "ended with code 137"),
    ],
)
def test_failed_installation_has_a_cause_and_a_cure(machine, shell, code, stderr, words):
    shell.answer("", code, stderr)

    with pytest.raises(Failed) as raised:
        machine.install(b"")

    assert words in raised.value.problem.text


@pytest.mark.parametrize(
    ("stderr", "why", "cure"),
    [
        ("warning: x\nerror: a: b\n  Run:\n    mkdir c\nLog: ~/there.log\n", "a: b", "Run:\n  mkdir c"),
        ("Traceback\nMemoryError\n", "MemoryError", ""),
    ],
)
def test_error_is_relayed_without_its_surroundings(machine, shell, stderr, why, cure):
    shell.answer("", 1, stderr)

    with pytest.raises(Failed) as raised:
        machine.homelab("backup")

    assert raised.value.problem == ("homelab failed on me@nas", why, cure)


def test_command_that_only_reads_gives_up_on_a_slow_backup(shell, write_env, mocker):
    download = mocker.patch.object(Machine, "download", side_effect=TimedOut("cat"))
    shell.answer_state(NOW, backup="homelab-0123abcd-2025-10-09T08-53-20Z.tar.gz")
    report = Report()

    assert remote_schedule.inspect(config.load(write_env(), Via.AUTO), report, CLOCK).is_scheduled
    assert download.call_args.args[-1] == remote_schedule.BRIEF_DOWNLOAD_S
    assert "only on me@nas" in report.warnings[0]


def test_slow_machine_is_named_without_its_command_line(machine, shell):
    shell.stream = Mock(side_effect=TimedOut("homelab --agent ..."))

    with pytest.raises(TimedOut, match=r"^me@nas is too slow: .* within 30s$"):
        machine.read_state()


def test_bootstrap_runs_the_launcher_from_standard_input(tmp_path):
    source = Path(launcher.__file__).read_bytes()
    (tmp_path / "own").mkdir()

    words = [sys.executable, "-ISc", BOOTSTRAP, str(len(source)), "remove", "own"]
    subprocess.run(words, input=source + b"\xff", env={"HOME": str(tmp_path)}, check=True)

    assert not (tmp_path / "own").exists()


def test_demo_contacts_no_machine(write_env, shell, monkeypatch):
    monkeypatch.setenv("HOMELAB_DEMO", "1")
    shell.connect = pytest.fail
    settings = config.load(write_env(), Via.AUTO)

    with pytest.raises(Failed, match="installs nothing"), connect(settings, "me@nas", NAME, Report(), CLOCK):
        pass


@pytest.mark.parametrize(
    ("age_days", "content", "code", "is_fetched"),
    [(0, "data", 0, True), (0, "too much data", 0, False), (0, "da", 1, False), (-2, "data", 0, False)],
    ids=["complete", "too-large", "cut-off", "from-the-future"],
)
def test_only_a_complete_backup_displaces_old_ones(
    machine, shell, write_env, monkeypatch, age_days, content, code, is_fetched
):
    settings = config.load(write_env(), Via.AUTO)
    directory.prepare(settings, is_dry_run=False)
    series = retention.BackupSeries(directory.locate(settings), "0123abcd")
    old = [series.path_at(NOW - weeks * 7 * DAY_S) for weeks in range(1, 12)]
    for path in old:
        path.touch()
    new = series.path_at(NOW - age_days * DAY_S)
    monkeypatch.setattr(backups, "MAX_BACKUP_BYTES", 32)
    shell.answer(f"age-encryption.org/v1\n{content}", code)

    backups.fetch_backup(settings, machine, STATE._replace(backup=f"../../{new.name}"), Report())

    assert set(series.directory.iterdir()) == ({new, *old[:-1]} if is_fetched else set(old))


@pytest.mark.parametrize(
    ("changes", "line", "words"),
    [
        ({}, "", "has not run yet (me@nas)"),
        ({"version": "1.0"}, "", "runs homelab 1.0"),
        ({"is_scheduled": False}, "", "not scheduled"),
        ({"receipt": Receipt("other", "x")}, "", "from another computer"),
        ({"last_run": ScheduledRun(NOW, 1, None, 2, False, TOKEN_REVOKED)}, "", "needs a new API token"),
        (
            {"last_run": ScheduledRun(NOW, 1, None, 2, False, SCHEDULE_PAUSED)},
            "",
            "Unless a restore is still in progress",
        ),
        ({}, "VM_SETUP_SCRIPT=missing.sh", "keeps its previous settings"),
    ],
)
def test_show_says_how_the_schedule_differs(shell, write_env, capsys, changes, line, words):
    shell.answer_state(NOW, **changes)

    main(["--env", str(write_env(line, "NOTIFY_URL=https://ntfy.example/x")), "schedule", "--show"], clock=CLOCK)

    assert words in "".join(capsys.readouterr())


def test_status_names_a_machine_whose_timer_is_gone(write_env):
    verdict = remote_health.judge(config.load(write_env(), Via.AUTO), STATE._replace(is_scheduled=False), NOW)

    assert (verdict.state.value, verdict.text) == ("not-scheduled", "no schedule on me@nas")


def test_cron_on_a_terminal_says_where_the_schedule_is(write_env, monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)

    assert main(["--env", str(write_env()), "--cron"], clock=CLOCK) == 0
    assert "runs on me@nas" in capsys.readouterr().err


def test_failure_of_pip_after_a_change_of_python_names_the_command_that_installs_again(machine, shell):
    shell.answer("", launcher.NO_PACKAGES, "ERROR: No matching distribution found for cffi==2.0.0\n")

    with pytest.raises(Failed, match="its Python has changed") as raised:
        machine.read_state()

    assert raised.value.cure.startswith("Update homelab on this computer")
    assert raised.value.cure.splitlines()[1].endswith(" schedule")
