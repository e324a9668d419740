"""`homelab logs` with a schedule on another machine."""

import os

import pytest

from homelab.cli import run_history
from homelab.main import main
from homelab.state import log_files
from support.clock import START, SteppingClock

REPAIR = "/logs/2027-01-01T01-00-00-cron.log"
BACKUP = "/logs/2027-01-02T01-00-00-cron-backup.log"


@pytest.fixture
def logs(shell, write_env, capsys):
    """Run the command. The local log is 10 s old, and each of the others has its path as its text."""
    path, file = log_files.create(run_history.logs_dir(), "2027-01-01T00-00-00", "run")
    with file:
        file.write(b"local")
    os.utime(path, (START - 10, START - 10))
    stream = shell.stream

    def run(*words, age_s=5, code=0, download_code=0):
        def answer_cat(words, write, **options):
            if words[0] == "cat":
                shell.answer(words[-1], download_code)
            return stream(words, write, **options)

        shell.stream = answer_cat
        shell.answer_state(START, logged_at=age_s and START - age_s)
        shell.answer(f"Welcome to nas\n/etc/shadow\n{REPAIR}\n{BACKUP}", code)
        code = main(["--env", str(write_env()), "logs", *words], clock=SteppingClock())
        out, err = capsys.readouterr()
        return code, out.replace(str(path), "LOCAL").split(), err

    return run


@pytest.mark.parametrize(
    ("age_s", "code", "shown"), [(5, 0, BACKUP), (50, 0, "local"), (5, 1, "local"), (None, 0, "local")]
)
def test_logs_shows_the_newest_readable_log_of_both_machines(logs, age_s, code, shown):
    assert logs(age_s=age_s, code=code)[:2] == (0, [shown])


def test_failed_download_leaves_the_local_log_if_there_is_one(logs):
    code, shown, err = logs(download_code=1)
    assert (code, shown, "cannot read the logs of the schedule" in err) == (0, ["local"], True)

    log_files.list_logs(run_history.logs_dir())[0].path.unlink()
    assert logs(download_code=1)[:2] == (1, [])


def test_repair_from_before_a_move_does_not_hide_that_of_the_present_schedule(logs):
    old = run_history.logs_dir() / "2026-12-01T00-00-00-cron.log"
    old.write_text("before the move")
    os.utime(old, (START - 900, START - 900))

    assert logs("cron", age_s=50)[:2] == (0, [REPAIR])


@pytest.mark.parametrize("age_s", [5, 50], ids=["backup", "local-command"])
def test_log_that_hides_a_repair_points_to_it(logs, age_s):
    assert "logs cron" in logs(age_s=age_s)[2]


@pytest.mark.parametrize(
    ("word", "code", "lines"),
    [
        ("--list", 0, ["LOCAL", f"me@nas:{REPAIR}", f"me@nas:{BACKUP}"]),
        ("--path", 0, ["LOCAL"]),
        ("cron", 0, [REPAIR]),
        ("run", 0, ["local"]),
        (f"me@nas:{REPAIR}", 0, [REPAIR]),
        (REPAIR.removeprefix("/logs/"), 0, [REPAIR]),
        ("me@nas:/etc/shadow", 2, []),
        ("", 2, []),
    ],
)
def test_each_listed_log_can_be_shown_and_no_other_file(logs, word, code, lines):
    assert logs(word)[:2] == (code, lines)
