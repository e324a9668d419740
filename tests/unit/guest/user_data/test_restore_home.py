"""A copy of /home that a new OS cannot restore."""

import json

import pytest

from homelab.errors import Misunderstood, NodeFailed
from homelab.guest.files.scan_os_disk import ARCHIVE_FILE, RESULT_FILE
from homelab.guest.system import tools
from homelab.guest.user_data import os_scan, restore
from homelab.guest.user_data.save import USER_DATA_DIR
from homelab.model.os_changes import OsScan
from support.fake_shell import FileShell, done

NOTES = "ubuntu/notes"


@pytest.fixture
def failures(monkeypatch):
    """The steps that fail in the VM. A test adds to this set."""
    failing = set()

    def require_rsync(*_):
        if "install" in failing:
            raise NodeFailed("cannot install rsync", "the mirror is unreachable", "Run again.")

    monkeypatch.setattr(tools, "require_rsync", require_rsync)
    return failing


@pytest.fixture
def shell(failures):
    def respond(line, _):
        program = line.removeprefix("sudo -n ").split()[0]
        if program == "du":
            return done("4096\thome\n") if exists(shell, restore.SAVED_HOME) else done("", "du: no such file", 1)
        if program == "df":
            return done("Avail\n1\n" if "space" in failures else "Avail\n99999\n")
        if program == "rsync":
            return done("", "rsync: write failed", 11) if "copy" in failures else done()
        return done() if program in ("find", "sync") else None

    shell = FileShell(respond)
    shell.files.provide(f"{USER_DATA_DIR}/saved-at", b"1700000000\n")
    shell.files.provide(f"{restore.SAVED_HOME}/{NOTES}", b"mine")
    return shell


def exists(shell, path):
    return shell.run(["ls", "-d", path]).exit_code == 0


def take_over(shell):
    restore.record_result(shell, restore.restore_home(shell, None))
    return restore.read_restore_result(shell)


@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize(
    ("failure", "why"), [("install", "cannot install rsync"), ("space", "free space"), ("copy", "write failed")]
)
def test_copy_that_is_not_restored_is_moved_away_from_the_hourly_job(shell, failures, failure, why, attempts):
    failures.add(failure)

    for _ in range(attempts):
        result = take_over(shell)

    assert why in result.restore_error
    assert exists(shell, f"{result.unrestored_home}/{NOTES}")
    assert not exists(shell, restore.SAVED_HOME)


def test_repeated_attempt_restores_the_copy_that_was_moved_aside(shell, failures):
    failures.add("install")
    aside = take_over(shell).unrestored_home
    failures.clear()

    result = take_over(shell)

    assert (result.restore_error, result.left_out) == ("", ())
    assert any(line.endswith(f"{restore.SAVED_HOME}/ /home/") for line in shell.commands)
    assert (exists(shell, f"{restore.SAVED_HOME}/{NOTES}"), exists(shell, aside)) == (True, False)


def test_home_without_a_copy_is_only_listed_as_left_out(shell, failures):
    failures.add("install")
    shell.run(["rm", "-r", restore.SAVED_HOME])

    result = take_over(shell)

    assert (result.restore_error, result.left_out) == ("", ("/home",))


def test_result_that_an_earlier_version_stored_can_be_read(shell):
    stored = b'{"saved_at": 1, "is_final": true, "came": ["/home"], "not_mounted": {}, "left_out": [], "beside": []}'
    shell.files.provide(restore.RESULT_FILE, stored)

    assert restore.read_restore_result(shell) == restore.RestoredUserData(1, True, ("/home",))


def test_incomplete_copy_is_restored_with_the_reason_for_what_it_lacks(shell):
    shell.files.provide(f"{USER_DATA_DIR}/left-out", f"{restore.UNREADABLE}\n".encode())
    shell.files.provide(f"{USER_DATA_DIR}/copy-errors", b"rsync: Input/output error\nrsync error: code 23\n")

    result = take_over(shell)

    assert (result.home_error, result.restore_error) == ("rsync: Input/output error", "")
    assert any(line.endswith(f"{restore.SAVED_HOME}/ /home/") for line in shell.commands)


def record_comparison(output, *, has_archive=True):
    """Return what a new OS records if the program that compares the files from its setup prints this."""
    shell = FileShell(lambda line, _: done(output) if "compare" in line else done() if "sync -f" in line else None)
    shell.files.provide(RESULT_FILE, json.dumps(os_scan.to_json(OsScan(2.0, archived_files=1))).encode())
    if has_archive:
        shell.files.provide(ARCHIVE_FILE)
    restore.record_result(shell, restore.RestoredUserData(1.0, is_final=True))
    return restore.read_restore_result(shell)


@pytest.mark.parametrize(
    ("differing", "has_archive", "regenerated", "is_redundant"),
    [
        ({}, True, (), True),
        ({"/etc/key": True}, True, ("/etc/key",), True),
        ({"/etc/key": False}, True, (), False),
        ({"/etc/key": True}, False, (), False),
    ],
    ids=["same", "archived", "no-room-in-the-archive", "archive-not-kept"],
)
def test_old_disk_is_redundant_only_if_each_generated_file_has_a_copy(
    differing, has_archive, regenerated, is_redundant
):
    result = record_comparison(json.dumps(differing), has_archive=has_archive)

    assert (result.regenerated, result.is_old_disk_redundant) == (regenerated, is_redundant)
    assert bool(result.archive) is bool(differing and has_archive)


def test_comparison_without_a_result_is_not_taken_for_one_without_differences():
    with pytest.raises(Misunderstood, match="unexpected output"):
        record_comparison("")
