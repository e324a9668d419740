"""Installing restic, and the failures that a real one cannot be made to have. The programs are scripts."""

import json
import runpy
from unittest import mock

import pytest

from homelab.clients.proxmox.host_programs import offsite_main, restic
from homelab.clients.proxmox.host_programs.restic import Restic, ResticFailed, require_restic
from homelab.clients.proxmox.host_programs.send_copies import Sender
from support.vma_streams import Cluster, format_stream, read_disks

SETTINGS = {"address": "rest:https://example.org/home", "passphrase": "secret", "login": "", "mbit": 8}


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    def install(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o700)

    return install


def test_missing_restic_is_installed_although_the_update_fails(install, tmp_path):
    install("restic.new", "echo restic 0.18.0 compiled with go1.24.4")
    unpack = f"/bin/mv {tmp_path}/restic.new {tmp_path}/restic"
    install("apt-get", f'case "$*" in *"satisfy restic (>= 0.17)") {unpack};; *) exit 100; esac')

    with pytest.raises(ResticFailed, match="lacks restic"):
        require_restic(may_install=False)
    require_restic(may_install=True)

    assert (tmp_path / "restic").exists()


def test_release_of_debian_12_is_refused(install):
    install("restic", "echo restic 0.14.0 compiled with go1.19.8")
    install("apt-get", "echo 'E: Unable to correct problems' >&2; exit 100")

    with pytest.raises(ResticFailed, match="cannot be installed: E: Unable to correct problems") as refused:
        require_restic(may_install=True)

    assert refused.value.kind == "program"


def test_s3_address_without_a_login_starts_no_restic(tmp_path):
    with pytest.raises(ResticFailed, match="needs a login"):
        Restic(SETTINGS | {"address": "s3:https://example.org/bucket"}, tmp_path)


def test_limit_is_passed_in_kibibytes_and_the_passphrase_in_the_environment(install, tmp_path):
    install("restic", 'echo "$* | $RESTIC_PASSWORD"')

    printed = Restic(SETTINGS, tmp_path / "none").run("stats")

    assert printed == b"--quiet --no-cache --limit-upload 976 stats | secret\n"


def test_silent_server_fails_after_the_timeout(install, tmp_path, monkeypatch):
    install("restic", "exec /bin/sleep 60")
    monkeypatch.setattr(restic, "OPEN_TIMEOUT_S", 0.05)

    with pytest.raises(ResticFailed, match="does not answer"):
        Restic(SETTINGS, tmp_path).list_copies()


@pytest.mark.parametrize(("pack_count", "is_still_failing"), [(25, True), (40, False)])
def test_only_a_resumed_upload_that_has_added_packs_begins_its_three_days_anew(
    install, tmp_path, monkeypatch, pack_count, is_still_failing
):
    (tmp_path / "ca").write_text("ca")
    monkeypatch.setattr(restic, "PROXMOX_CA", tmp_path / "ca")
    claim = {"id": "1", "tree": "2", "paths": ["/homelab-claim"], "time": "2026-01-01T00:00:00Z", "tags": ["homelab:"]}
    claims = json.dumps([claim | {"hostname": restic.name_writer("cluster")}])
    answers = f"*version) echo 0.18;; *snapshots*) echo '{claims}';; *packs) echo{' a' * pack_count};;"
    install("restic", f'case "$*" in {answers} *backup*|*stats*|*check*) exit 1; esac')
    notes = tmp_path / "state.json"
    notes.write_text('{"is_unfinished": true, "pack_count": 20, "failing_since": 5}')
    file = {"name": "a", "saved_at": 1, "label": "", "is_archive": False, "command": ["cat"]}

    Sender(Restic(SETTINGS, tmp_path), {"cluster": "cluster", "uploads": [file], "expired": []}, ()).run()

    noted = json.loads(notes.read_text())
    assert (noted["error"], noted["check_error"]) == ("restic was stopped", "restic was stopped")
    assert (noted["failing_since"] == 5) == is_still_failing


def test_filter_passes_a_whole_stream_on_and_fails_with_its_source(tmp_path, capsysbinary):
    stream = b"".join(format_stream([Cluster(1, 0, b"")], sizes={"scsi0": 4096}))
    (tmp_path / "archive").write_bytes(stream)

    offsite_main.main("steady", "cat", str(tmp_path / "archive"))
    assert read_disks(capsysbinary.readouterr().out) == read_disks(stream)

    with pytest.raises(SystemExit, match="exit code 3"):
        offsite_main.main("steady", "sh", "-c", 'cat "$0"; exit 3', str(tmp_path / "archive"))


def test_whole_archive_from_a_command_that_fails_is_not_trusted(monkeypatch):
    monkeypatch.setattr(offsite_main, "rewrite", lambda _: [])

    with pytest.raises(offsite_main.UnreadableArchive, match="false has ended with exit code 1"):
        offsite_main.print_steady(["false"])


def test_program_ends_with_one_line_if_an_archive_cannot_be_read():
    with (
        mock.patch("sys.argv", ["program.py", "steady", "/no/such/program"]),
        mock.patch("os.umask"),
        pytest.raises(SystemExit, match="No such file"),
    ):
        runpy.run_path(offsite_main.__file__, run_name="__main__")
