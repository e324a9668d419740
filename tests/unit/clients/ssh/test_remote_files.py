"""Uploading files over a real SSH connection, with this machine's programs on the remote side."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shlex
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import asyncssh
import pytest

from homelab.clients.ssh.files import FileTarget, hash_remote_file, put_file, put_private_file, remove_parts
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import Shell, SshPool
from homelab.errors import HomelabError, Misunderstood, Refused, Undecided, Unreachable
from support.fake_shell import FakeShell, done
from support.names import without_name_server
from support.ssh_server import SshServer, ssh_server

CONTENT = bytes(range(256)) * 5000


async def carry_out(process: asyncssh.SSHServerProcess[bytes]) -> None:
    """Run the command line here, as sshd does."""
    child = await asyncio.create_subprocess_shell(
        process.command or "",
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await child.communicate(await process.stdin.read())
    process.stdout.write(out)
    process.stderr.write(err)
    process.exit(child.returncode or 0)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshServer]:
    without_name_server(monkeypatch)
    usual = os.umask(0o022)
    with ssh_server(tmp_path / "key", carry_out) as running:
        yield running
    os.umask(usual)


@pytest.fixture
def shell(tmp_path: Path, server: SshServer) -> Iterator[Shell]:
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(server.known_hosts_line)
    with SshPool(SshSettings("root", tmp_path / "key", known_hosts, tmp_path)) as shells:
        yield shells.node("127.0.0.1", server.port)


def target(path: Path, content: bytes = CONTENT, mode: str = "0755") -> FileTarget:
    return FileTarget(str(path), hashlib.sha256(content).hexdigest(), mode, 30)


def modes(*paths: Path) -> list[str]:
    return [f"{path.stat().st_mode & 0o7777:o}" for path in paths]


def test_file_arrives_whole_with_its_mode_and_nothing_beside_it(shell: Shell, tmp_path: Path) -> None:
    path = tmp_path / "a folder" / "it's [x] $(y).img"

    for content in (CONTENT, CONTENT[:1000]):
        put_file(shell, target(path, content), BytesIO(content))
        assert path.read_bytes() == content

    assert [*path.parent.iterdir()] == [path]
    assert modes(path.parent, path) == ["755", "755"]
    assert hash_remote_file(shell, str(path), 30) == hashlib.sha256(CONTENT[:1000]).hexdigest()


def test_root_only_file_is_stored_in_a_root_only_directory(shell: Shell, tmp_path: Path) -> None:
    new, old = tmp_path / "new" / "config.yaml", tmp_path / "old" / "config.yaml"
    old.parent.mkdir(mode=0o750)

    for path in (new, old):
        put_private_file(shell, str(path), b"token: x\n")

    assert modes(new.parent, new, old.parent, old) == ["700", "600", "750", "600"]


def test_programs_are_run_without_shell_syntax(shell: Shell, server: SshServer, tmp_path: Path) -> None:
    put_private_file(shell, str(tmp_path / "a b;c"), b"secret")

    assert [shlex.join(shlex.split(line)) for line in server.commands] == server.commands
    assert not any("secret" in line for line in server.commands)


def test_incomplete_transfer_keeps_the_previous_file(shell: Shell, tmp_path: Path) -> None:
    path = tmp_path / "there" / "k3s"
    put_file(shell, target(path), CONTENT)

    with pytest.raises(Refused, match="cannot be written: the file was corrupted in transfer") as refused:
        put_file(shell, target(path, b"more"), b"mor")

    assert refused.value.cure
    assert path.read_bytes() == CONTENT
    assert [*path.parent.iterdir()] == [path]


class Dropping(BytesIO):
    """A file whose reader loses the connection half-way."""

    def __init__(self, server: SshServer) -> None:
        super().__init__(CONTENT)
        self._server = server

    def read(self, size: int | None = -1, /) -> bytes:
        if self.tell():
            self._server.drop_all()
        return super().read(size)


def test_connection_that_is_lost_half_way_changes_nothing_and_the_next_try_succeeds(
    shell: Shell, server: SshServer, tmp_path: Path
) -> None:
    path = tmp_path / "there" / "k3s"
    put_private_file(shell, str(path), b"before")

    with pytest.raises((Undecided, Unreachable)):
        put_file(shell, target(path), Dropping(server))
    assert path.read_bytes() == b"before"

    put_file(shell, target(path), CONTENT)
    assert path.read_bytes() == CONTENT
    assert [*path.parent.iterdir()] == [path]


def test_only_partial_files_of_killed_runs_are_removed(shell: Shell, tmp_path: Path) -> None:
    folder = tmp_path / "there"
    folder.mkdir()
    kept = [".mine.part", ".x[1].img.part", ".x[1].img.original", ".x1.img.0123abcd.part", "x[1].img"]
    for name in [*kept, ".x[1].img.0123abcd.part", ".x[1].img.Ab3dEf7h.part"]:
        (folder / name).touch()

    remove_parts(shell, str(folder / "x[1].img"))
    remove_parts(shell, str(tmp_path / "nowhere" / "x.img"))

    assert sorted(path.name for path in folder.iterdir()) == sorted(kept)


def test_unwritable_path_is_reported_with_the_remote_error(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(Refused) as refused:
        put_private_file(shell, str(tmp_path / "file" / "x"), b"")

    assert refused.value.what == f"{shell.where}: {tmp_path}/file/x cannot be written"
    assert "mkdir: " in refused.value.why
    assert refused.value.cure


@pytest.mark.parametrize(
    ("program", "answer", "error"),
    [
        ("mktemp", done(), Misunderstood),
        ("mktemp", done("/etc/passwd\n"), Misunderstood),
        ("mktemp", done("/x/.y.XXXXXXX.part\n"), Misunderstood),
        ("dd", done("", "dd: error writing '/x': No space left on device\n", 1), Refused),
        ("dd", done("", "", 137), Undecided),
        ("sha256sum", done("<html>"), Misunderstood),
        ("mv", done("", "", 1), Undecided),
    ],
)
def test_failed_or_malformed_step_aborts_the_transfer(program: str, answer: object, error: type[HomelabError]) -> None:
    usual = {"mktemp": done("/x/.y.0123abcd.part\n"), "sha256sum": done(f"{hashlib.sha256(b'').hexdigest()}  x\n")}
    shell = FakeShell(lambda line, _: {**usual, program: answer}.get(line.split()[0], done()))

    with pytest.raises(error) as failed:
        put_private_file(shell, "/x/y", b"")

    assert failed.value.cure
    ran = [line.split()[0] for line in shell.commands]
    assert ran == ["mkdir", "find", "mktemp"] if program == "mktemp" else ran[-2:] == [program, "rm"]
