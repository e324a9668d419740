"""A write that is interrupted over real SSH has an unknown outcome, and is not assumed to have failed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import asyncssh
import pytest

from homelab.clients.proxmox.ssh_transport import SshTransport, node_command_error
from homelab.clients.ssh import checked
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import ENGLISH_LOCALE, SshPool
from homelab.errors import HomelabError, Refused, Undecided
from support.names import without_name_server
from support.ssh_server import ssh_server

CREATION = ("POST", "/nodes/pve1/qemu", {"vmid": 100})


async def answer(process: asyncssh.SSHServerProcess[bytes]) -> None:
    """A node on which `qm` ends as the last word says: `signal-KILL`, `cut`, or `CODE-WORDS`."""
    words = (process.command or "").removeprefix(ENGLISH_LOCALE).split()
    if words[0] != "qm":
        process.stdout.write(b"pve1\n")
        process.exit(0)
        return
    how, _, said = words[-1].partition("-")
    if how == "signal":
        process.exit_with_signal(said)
    elif how == "cut":
        process.channel.get_connection().abort()
    else:
        process.stderr.write(said.encode())
        process.exit(int(how))


@pytest.fixture
def ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshTransport]:
    without_name_server(monkeypatch)
    key, known_hosts = tmp_path / "key", tmp_path / "known_hosts"
    with ssh_server(key, answer) as server:
        known_hosts.write_text(server.known_hosts_line)
        with SshPool(SshSettings("root", key, known_hosts, tmp_path)) as shells:
            yield SshTransport("pve1", shells.node("127.0.0.1", server.port), "root")


@pytest.mark.parametrize(
    ("ending", "error"),
    [
        ("signal-KILL", Undecided),
        ("signal-TERM", Undecided),
        ("cut", Undecided),
        ("137-Killed", Undecided),
        ("143-", Undecided),
        ("255-", Undecided),
        ("1-", Undecided),
        ("255-refused", Refused),
        ("128-refused", Refused),
        ("2-refused", Refused),
    ],
)
def test_interrupted_write_has_an_unknown_outcome(ssh: SshTransport, ending: str, error: type[HomelabError]) -> None:
    method, path, params = CREATION

    with pytest.raises(error) as raised:
        ssh.call(method, path, {**params, "name": ending})

    assert type(raised.value) is error
    assert raised.value.why
    assert raised.value.cure


def test_killed_command_has_an_unknown_outcome(ssh: SshTransport) -> None:
    with pytest.raises(Undecided, match="exit code 137: no message"):
        checked.output(ssh, ["qm", "unlock", "137-"], node_command_error)
    with pytest.raises(Refused, match="refused"):
        checked.output(ssh, ["qm", "unlock", "255-refused"], node_command_error)


def test_write_that_succeeds_is_not_an_error(ssh: SshTransport) -> None:
    method, path, params = CREATION
    assert ssh.call(method, path, {**params, "name": "0-"}) is None
