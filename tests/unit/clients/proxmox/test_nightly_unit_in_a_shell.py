"""Runs the line of a nightly backup in a real bash, with the real writer, zstd, mv and rm.

vzdump and ssh are stand-ins, which fail as their environment tells them to. The stand-in for ssh runs its command on
this machine, and in a session of its own, which a signal to the unit's processes does not reach.
"""

import os
import random
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from homelab.clients.proxmox.nightly_unit import (
    LOCAL_SHELL,
    Destination,
    format_login,
    format_partial_name,
    format_start_command,
    parse_archive_name,
)
from unit.builders import vm

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the writer needs Linux"),
    pytest.mark.skipif(not shutil.which("zstd"), reason="zstd is not installed"),
]

VM = vm({"smbios1": "uuid=5d1c07aa-0000-4000-8000-000000000000"})
NOW = 1_799_110_800
LIMIT_BYTES = 64 << 20
PATIENCE_S = 60
VZDUMP = """#!/bin/sh
half() { head -c "$(($(wc -c < "$STREAM") / 2))" "$STREAM"; }
case $VZDUMP in
    works) exec cat "$STREAM" ;;
    fails-early) exit 255 ;;
    fails-midway) half; exit 255 ;;
    fails-at-the-end) cat "$STREAM"; exit 255 ;;
    is-killed) half; kill -KILL $$ ;;
    writes-nothing) exit 0 ;;
    writes-half) half ;;
    damages-the-stream) half; printf damage; tail -c "+$(($(wc -c < "$STREAM") / 2 + 7))" "$STREAM" ;;
    hangs) half; echo hanging >&2; exec sleep 600 ;;
esac
"""
SSH = """#!/bin/sh
until case $1 in root@*) true ;; *) false ;; esac; do shift; done
shift
case $* in $SSH_FAILS_FOR) echo 'ssh: connect to host: No route to host' >&2; exit 255 ;; esac
exec setsid --fork --wait bash -c "$*"
"""


@dataclass
class Host:
    """The VM's host, and the folder for its archive."""

    destination: Destination
    environment: dict[str, str]
    stream: bytes

    @property
    def folder(self) -> Path:
        return Path(self.destination.folder)

    def list_files(self) -> list[str]:
        return sorted(file.name for file in self.folder.iterdir())

    @contextmanager
    def start(self, limit_bytes: int = LIMIT_BYTES, **failures: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start the unit's command as systemd does: in a new session, with `$` for `$$`, and with SIGPIPE ignored."""
        command = format_start_command(VM, self.destination, limit=limit_bytes, fleecing_storage="thin", now=NOW)
        words = command[command.index("bash") :]
        assert not any("$" in word.replace("$$", "") for word in words), "systemd would expand it"
        with subprocess.Popen(
            [word.replace("$$", "$") for word in words],
            env=self.environment | failures,
            cwd=self.environment["HOME"],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            umask=0o022,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGPIPE, signal.SIG_IGN),
        ) as unit:
            try:
                yield unit
            finally:
                if unit.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(unit.pid, signal.SIGKILL)

    def back_up(self, limit_bytes: int = LIMIT_BYTES, **failures: str) -> int:
        with self.start(limit_bytes, **failures) as unit:
            return wait_for_end(unit)


def wait_for_end(unit: subprocess.Popen[bytes]) -> int:
    """Return the exit code once every process has ended, which closes the standard error that they share."""
    sys.stderr.write(unit.communicate(timeout=PATIENCE_S)[1].decode())
    return unit.returncode


@pytest.fixture(scope="module")
def stream(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An archive of which one half is larger than a batch of the writer and a pipe's buffer together."""
    path = tmp_path_factory.mktemp("vzdump") / "stream"
    subprocess.run(["zstd", "-q1", "-o", path], input=random.Random(0).randbytes(18 << 20), check=True)
    return path


def make_host(tmp_path: Path, stream: Path, place: str) -> Host:
    programs, folder = tmp_path / "bin", tmp_path / """it's a "dump" of $HOME; `x` \\ *"""
    programs.mkdir()
    folder.mkdir()
    for name, text in (("vzdump", VZDUMP), ("ssh", SSH)):
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    (programs / "python3").symlink_to(sys.executable)

    shell = LOCAL_SHELL if place == "same host" else format_login("pve2", "pve2.invalid")
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(tmp_path), "STREAM": str(stream)}
    return Host(Destination(shell, str(folder)), environment | {"VZDUMP": "works"}, stream.read_bytes())


@pytest.fixture(params=["same host", "another host"])
def host(request: pytest.FixtureRequest, tmp_path: Path, stream: Path) -> Host:
    return make_host(tmp_path, stream, request.param)


@pytest.fixture
def remote(tmp_path: Path, stream: Path) -> Host:
    return make_host(tmp_path, stream, "another host")


def unpack(archive: bytes) -> bytes:
    return subprocess.run(["zstd", "-dc"], input=archive, capture_output=True, check=True).stdout


def assert_whole_archive(host: Host) -> None:
    (name,) = host.list_files()
    assert parse_archive_name(f"local:backup/{name}") == (NOW, "5d1c07aa")
    assert stat.S_IMODE((host.folder / name).stat().st_mode) == 0o600
    assert unpack((host.folder / name).read_bytes()) == unpack(host.stream)


def test_whole_archive_gets_its_name_and_only_root_can_read_it(host: Host) -> None:
    assert host.back_up() == 0
    assert_whole_archive(host)


@pytest.mark.parametrize(
    "failure",
    [
        *("fails-early", "fails-midway", "fails-at-the-end", "is-killed"),
        *("writes-nothing", "writes-half", "damages-the-stream"),
    ],
)
def test_failure_of_vzdump_leaves_no_file(host: Host, failure: str) -> None:
    assert host.back_up(VZDUMP=failure) != 0
    assert host.list_files() == []


def test_failure_spares_the_other_files_of_the_folder(host: Host) -> None:
    others = ["homelab-00000000.part", "vzdump-qemu-100-2027_01_04-02_00_00.vma.zst"]
    for name in others:
        (host.folder / name).touch()

    assert host.back_up(VZDUMP="fails-midway") != 0
    assert host.list_files() == others


def test_archive_that_would_pass_the_size_limit_leaves_no_file(host: Host) -> None:
    assert host.back_up(len(host.stream) - 1) != 0
    assert host.list_files() == []


def test_missing_folder_is_not_created(host: Host) -> None:
    host.folder.rmdir()

    assert host.back_up() != 0
    assert not host.folder.exists()


def test_folder_that_refuses_the_file_gets_no_archive(host: Host) -> None:
    if os.geteuid() == 0:  # root ignores a folder's mode, so every write fails as on a full disk instead
        (host.folder / format_partial_name(VM)).symlink_to("/dev/full")
    else:
        host.folder.chmod(0o555)

    assert host.back_up() != 0
    assert host.list_files() == []


@pytest.mark.parametrize("command", ["*python3 *", "* mv *"], ids=["write", "rename"])
def test_failed_login_leaves_no_file(remote: Host, command: str) -> None:
    assert remote.back_up(SSH_FAILS_FOR=command) != 0
    assert remote.list_files() == []


def test_host_that_is_gone_after_the_write_keeps_a_private_file_that_the_next_backup_replaces(remote: Host) -> None:
    assert remote.back_up(SSH_FAILS_FOR="[zr]*") != 0  # zstd and rm
    assert remote.list_files() == [format_partial_name(VM)]
    assert stat.S_IMODE((remote.folder / format_partial_name(VM)).stat().st_mode) == 0o600

    assert remote.back_up() == 0
    assert_whole_archive(remote)


def test_failed_cleanup_does_not_fail_a_whole_archive(remote: Host) -> None:
    assert remote.back_up(SSH_FAILS_FOR="rm *") == 0
    assert_whole_archive(remote)


def test_sigterm_to_all_processes_leaves_no_file(host: Host) -> None:
    with host.start(VZDUMP="hangs") as unit:
        assert unit.stderr and unit.stderr.readline() == b"hanging\n"
        assert host.list_files() == [format_partial_name(VM)]

        os.killpg(unit.pid, signal.SIGTERM)

        assert wait_for_end(unit) != 0
    assert host.list_files() == []
