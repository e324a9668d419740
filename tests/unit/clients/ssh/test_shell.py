"""The SSH connection against a real server: outputs, deadlines, drops, host keys, logins."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import asyncssh
import paramiko
import pytest

from homelab.clients.ssh.connect import NoAnswer, SshTarget
from homelab.clients.ssh.host_keys import (
    ChangedHostKey,
    ForwardingRefused,
    HostKey,
    KeyRefused,
    LoginRefused,
    PinnedKey,
    TrustOnFirstUse,
    UnknownHostKey,
)
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import ENGLISH_LOCALE, Shell, SshPool, close
from homelab.clients.write_lock import NoLock
from homelab.errors import TimedOut, Undecided, Unreachable
from support.clock import SteppingClock
from support.macos import be_a_mac
from support.names import without_name_server
from support.ssh_server import SshServer, ssh_server

pytestmark = pytest.mark.slow

BIG = 2_500_000


async def answer(process: asyncssh.SSHServerProcess[bytes]) -> None:
    """The commands that the server knows."""
    command = (process.command or "").removeprefix(f"{ENGLISH_LOCALE} ")
    if command == "both":
        for _ in range(BIG // 1000):
            process.stderr.write(b"e" * 1000)
            process.stdout.write(b"o" * 1000)
        await process.stdout.drain()
    elif command == "count":
        process.stdout.write(str(len(await process.stdin.read())).encode())
    elif command == "mute":
        process.stdout.write_eof()
        await asyncio.sleep(30)
    elif command == "hang":
        await asyncio.sleep(30)
    elif command == "drop":
        process.channel.get_connection().abort()
    elif command == "killed":
        process.exit_with_signal("KILL")
        return
    elif command == "disk-full":
        await process.stdin.read(1)
        process.stderr.write(b"No space left on device")
        process.exit(1)
        return
    elif command == "early":
        process.exit(7)
        return
    else:
        process.stdout.write(command.encode())
    process.exit(0)


@pytest.fixture(autouse=True)
def no_names(monkeypatch: pytest.MonkeyPatch) -> None:
    without_name_server(monkeypatch)


@pytest.fixture
def key(tmp_path: Path) -> Path:
    return tmp_path / "key"


@pytest.fixture
def server(key: Path) -> Iterator[SshServer]:
    with ssh_server(key, answer) as running:
        yield running


@pytest.fixture
def shells(tmp_path: Path, key: Path, server: SshServer) -> Iterator[SshPool]:
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(server.known_hosts_line)
    with SshPool(SshSettings("root", key, known_hosts, tmp_path)) as opened:
        yield opened


@pytest.fixture
def shell(shells: SshPool, server: SshServer) -> Shell:
    return shells.node("127.0.0.1", server.port)


def test_remote_commands_use_an_english_locale(shell: Shell, server: SshServer) -> None:
    shell.run(["env"])
    french = {"PATH": os.defpath, "LANG": "fr_FR.UTF-8", "LC_MESSAGES": "fr_FR.UTF-8"}

    printed = subprocess.check_output(["/bin/sh", "-c", server.commands[0]], env=french, text=True)

    assert {"LANG=C.UTF-8", "LC_MESSAGES=C"} <= set(printed.splitlines())


def test_lost_lock_keeps_commands_from_vms_and_servers_but_not_from_nodes(shells: SshPool, server: SshServer) -> None:
    lock = Mock(confirm=Mock(side_effect=Unreachable("the lock is lost")))
    guest = shells.guest("127.0.0.1", server.port, "root", Mock(preferred_key_types=lambda *_: ()), lock=lock)

    for machine in (guest, shells.server("127.0.0.1", server.port, "root", lock=lock)):
        with pytest.raises(Unreachable, match="the lock is lost"):
            machine.run(["reboot"])
    shells.node("127.0.0.1", server.port).run(["pvesh"])

    assert server.commands == [f"{ENGLISH_LOCALE} pvesh"]


def test_arguments_are_quoted(shell: Shell) -> None:
    assert shell.run(["echo", "a b", "$(reboot)", "it's"]).stdout == """echo 'a b' '$(reboot)' 'it'"'"'s'"""


def test_output_on_both_streams_beyond_the_window_is_read_whole(shell: Shell) -> None:
    result = shell.run(["both"], timeout_s=20)
    assert (result.exit_code, len(result.stdout), len(result.stderr)) == (0, BIG, BIG)


def test_output_beyond_the_limit_ends_only_that_command(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("homelab.clients.ssh.shell.MAX_STDOUT_BYTES", 100)

    with pytest.raises(Undecided, match="printed more than"):
        shell.run(["echo", "x" * 101])

    assert shell.run(["echo", "x"]).exit_code == 0


def test_large_input_is_streamed(shell: Shell) -> None:
    assert shell.run(["count"], stdin=io.BytesIO(b"x" * BIG), timeout_s=20).stdout == str(BIG)
    assert shell.run(["count"], stdin=b"").stdout == "0"


def test_exit_code_is_kept_when_a_command_does_not_read_its_input(shell: Shell) -> None:
    assert shell.run(["early"], stdin=b"x" * BIG).exit_code == 7


def test_input_file_is_not_read_after_the_command_has_failed(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command fails between two chunks, as `dd` does on a full disk, and the caller closes the file."""
    is_file_closed = threading.Event()
    senders: queue.Queue[threading.Thread] = queue.Queue()
    crashes: list[BaseException | None] = []
    sendall = paramiko.Channel.sendall

    def send_and_pause(channel: paramiko.Channel, data: bytes) -> None:
        senders.put(threading.current_thread())
        sendall(channel, data)
        is_file_closed.wait()

    monkeypatch.setattr(paramiko.Channel, "sendall", send_and_pause)
    monkeypatch.setattr(threading, "excepthook", lambda crash: crashes.append(crash.exc_value))

    with io.BytesIO(b"first chunk") as file:
        result = shell.run(["disk-full"], stdin=file)
    is_file_closed.set()
    senders.get().join()

    assert (result.exit_code, result.stderr, crashes) == (1, "No space left on device", [])


def test_deadline_ends_a_hanging_command(shell: Shell) -> None:
    with pytest.raises(TimedOut, match="hang"):
        shell.run(["hang"], timeout_s=0.2)
    assert shell.run(["usable"]).stdout == "usable"


def test_timeout_names_the_command_without_its_wrapper(shell: Shell) -> None:
    with pytest.raises(TimedOut, match=r": apt-get install \.\.\."):
        shell.run(["sudo", "-n", "env", "LC_ALL=C", "apt-get", "install", "jq"], timeout_s=0)


@pytest.mark.parametrize(("command", "timeout_s"), [("mute", 0.2), ("any", 0)], ids=["no-exit-code", "no-time"])
def test_deadline_holds_whatever_is_waited_for(shell: Shell, command: str, timeout_s: float) -> None:
    with pytest.raises(TimedOut):
        shell.run([command], timeout_s=timeout_s)


@pytest.mark.parametrize(("refuses", "error"), [("session", Unreachable), ("exec", Undecided)])
def test_server_that_refuses_all_commands_is_reported(
    tmp_path: Path, key: Path, refuses: str, error: type[Exception]
) -> None:
    with ssh_server(key, answer, refuses) as server:
        known_hosts = tmp_path / "known_hosts"
        known_hosts.write_text(server.known_hosts_line)
        with SshPool(SshSettings("root", key, known_hosts, tmp_path)) as shells:
            shell = shells.node("127.0.0.1", server.port)
            shell.connect()
            with pytest.raises(error):
                shell.run(["x"])


def test_drop_in_mid_command_is_undecided_and_the_next_command_connects_again(shell: Shell, server: SshServer) -> None:
    with pytest.raises(Undecided, match="before the command finished"):
        shell.run(["drop"])
    assert shell.run(["again"]).stdout == "again"
    assert server.logins == 2


@pytest.mark.parametrize("error", [EOFError, OSError])
def test_channel_of_a_dropped_connection_is_closed_silently(error: type[Exception]) -> None:
    class Gone:
        def close(self) -> None:
            raise error

    close(cast(paramiko.Channel, Gone()))


def test_command_without_exit_code_is_undecided(shell: Shell) -> None:
    with pytest.raises(Undecided, match="without an exit code"):
        shell.run(["killed"])


def test_connection_cut_between_commands_is_replaced(shell: Shell, server: SshServer) -> None:
    shell.run(["first"])
    server.drop_all()
    assert shell.run(["second"]).stdout == "second"


def test_vm_that_has_answered_gets_no_command_twice_and_no_advice_about_its_port(tmp_path: Path, key: Path) -> None:
    with SshPool(SshSettings("root", key, None, tmp_path), clock=SteppingClock()) as shells:
        with ssh_server(key, answer) as server:
            guest = shells.guest("127.0.0.1", server.port, "ubuntu", TrustOnFirstUse(), lock=NoLock())
            with pytest.raises(Undecided):
                guest.run(["drop"])
            assert len(server.commands) == 1

        with pytest.raises(Unreachable, match="connection refused") as refused:
            shells.server("127.0.0.1", server.port, "ubuntu", lock=NoLock()).run(["x"])

    assert "answered earlier" in refused.value.cure
    assert "VM_SSH_PORT" not in refused.value.cure


def test_many_threads_share_one_connection(shell: Shell, server: SshServer) -> None:
    outputs: list[str] = []
    threads = [threading.Thread(target=lambda n=n: outputs.append(shell.run([f"n{n}"]).stdout)) for n in range(24)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(outputs) == sorted(f"n{n}" for n in range(24))
    assert server.logins == 1


def test_cheapest_cipher_is_negotiated(shell: Shell, server: SshServer) -> None:
    shell.run(["x"])
    assert server.connections[0].get_extra_info("recv_cipher") == "aes256-gcm@openssh.com"


def test_pool_gives_one_shell_per_machine(shells: SshPool, server: SshServer) -> None:
    first = shells.server("127.0.0.1", server.port, "ubuntu", lock=NoLock())
    assert shells.server("127.0.0.1", server.port, "ubuntu", lock=NoLock()) is first


def test_error_for_a_refused_connection_names_the_key_for_the_port(shells: SshPool) -> None:
    with pytest.raises(Unreachable, match="connection refused") as of_node:
        shells.node("127.0.0.1", closed_port()).run(["x"])
    with pytest.raises(Unreachable, match="connection refused") as of_server:
        shells.server("127.0.0.1", closed_port(), "ubuntu", lock=NoLock()).run(["x"])
    assert "set SSH_PORT or SSH_PORT_n" in of_node.value.cure
    assert "set VM_SSH_PORT" in of_server.value.cure


def test_unknown_name_says_so(shells: SshPool) -> None:
    with pytest.raises(Unreachable, match=r"name no-such-host\.invalid could not be looked up"):
        shells.node("no-such-host.invalid", 22).run(["x"])


def test_machine_that_accepts_and_stays_silent_is_unreachable(shells: SshPool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("homelab.clients.ssh.connect.HANDSHAKE_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(Unreachable, match="no SSH connection"):
        shells.node("127.0.0.1", silent.getsockname()[1]).run(["x"])


def test_connect_time_out_is_named(shells: SshPool, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(*_args: object) -> socket.socket:
        raise TimeoutError

    monkeypatch.setattr("socket.create_connection", time_out)
    with pytest.raises(Unreachable, match="no answer within 5s"):
        shells.node("192.0.2.1", 22).run(["x"])


@pytest.mark.parametrize(
    ("machine", "where", "login"),
    [
        (SshTarget("pve1.maas", user="root"), "root@pve1.maas", "ssh root@pve1.maas"),
        (SshTarget("pve1", 2222, "root"), "root@pve1:2222", "ssh -p 2222 root@pve1"),
        (SshTarget("fd00::7", 2222, "ubuntu"), "ubuntu@fd00::7:2222", "ssh -p 2222 ubuntu@fd00::7"),
        (SshTarget("pve1"), "pve1", "ssh pve1"),
    ],
)
def test_machine_is_named_and_its_login_is_what_openssh_accepts(machine: SshTarget, where: str, login: str) -> None:
    assert (machine.where, machine.ssh_command) == (where, login)


def test_wrong_key_is_a_refused_login_with_the_command_to_fix_it(tmp_path: Path, server: SshServer) -> None:
    other = tmp_path / "other"
    other.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with (
        SshPool(SshSettings("root", other, None, tmp_path)) as shells,
        pytest.raises(LoginRefused, match="authentication failed") as refused,
    ):
        shells.guest("127.0.0.1", server.port, "root", pinned, lock=NoLock()).run(["x"])
    assert refused.value.cure.splitlines()[1].startswith("  ssh-copy-id -i ")
    assert refused.value.cure.endswith(
        f" -p {server.port} root@127.0.0.1\nTo log in with another key or user, set SSH_KEY_PATH or CLOUD_USER."
    )


def test_node_that_has_refused_the_key_is_not_asked_again(shell: Shell, server: SshServer, key: Path) -> None:
    authorized = key.read_bytes()
    key.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    for _ in range(3):
        with pytest.raises(KeyRefused, match="authentication failed"):
            shell.run(["x"])
    assert server.logins == 1

    key.write_bytes(authorized)
    shell.forget_refusal()

    assert shell.run(["x"]).stdout == "x"


def test_vm_that_has_refused_the_key_is_asked_again(shells: SshPool, server: SshServer, key: Path) -> None:
    guest = shells.guest(
        "127.0.0.1", server.port, "root", PinnedKey((HostKey.parse(server.host_key_line),)), lock=NoLock()
    )
    authorized = key.read_bytes()
    key.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    with pytest.raises(KeyRefused):
        guest.connect()

    key.write_bytes(authorized)

    assert guest.run(["x"]).stdout == "x"


@pytest.mark.parametrize("number", [errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN])
def test_unreachable_address_on_a_mac_is_no_answer(shell: Shell, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    be_a_mac(monkeypatch)
    monkeypatch.setattr("socket.create_connection", Mock(side_effect=OSError(number, os.strerror(number))))

    with pytest.raises(NoAnswer) as failure:
        shell.connect()

    assert ("Local Network" in failure.value.cure) == (number == errno.EHOSTUNREACH)


def test_key_copy_hint_follows_ssh_config(tmp_path: Path, server: SshServer) -> None:
    """ProxyJump applies only to the configured name, not to its address."""
    other = tmp_path / "other"
    other.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "config").write_text("Host home\n  HostName 127.0.0.1\n")
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with SshPool(SshSettings("root", other, None, tmp_path)) as shells, pytest.raises(KeyRefused) as refused:
        shells.guest("home", server.port, "root", pinned, lock=NoLock()).run(["x"])
    assert f"-p {server.port} root@home\n" in refused.value.cure


@pytest.mark.parametrize("kind", ["ssh-rsa", "ecdsa-sha2-nistp256"])
def test_rejected_key_is_reported_for_every_key_type(tmp_path: Path, server: SshServer, kind: str) -> None:
    other = tmp_path / "other"
    other.write_bytes(asyncssh.generate_private_key(kind).export_private_key())
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with (
        SshPool(SshSettings("root", other, None, tmp_path)) as shells,
        pytest.raises(KeyRefused, match="authentication failed"),
    ):
        shells.guest("127.0.0.1", server.port, "root", pinned, lock=NoLock()).run(["x"])


def test_key_in_an_older_format_gets_a_command_to_convert_it(tmp_path: Path, server: SshServer) -> None:
    other = tmp_path / "other"
    other.write_bytes(asyncssh.generate_private_key("ssh-rsa").export_private_key("pkcs8-pem"))
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with (
        SshPool(SshSettings("root", other, None, tmp_path)) as shells,
        pytest.raises(LoginRefused, match="the private key cannot be parsed") as refused,
    ):
        shells.guest("127.0.0.1", server.port, "root", pinned, lock=NoLock()).run(["x"])
    assert refused.value.cure.endswith(f"ssh-keygen -p -f {other}")


def test_missing_key_file_names_the_setting(tmp_path: Path, server: SshServer) -> None:
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with (
        SshPool(SshSettings("root", tmp_path / "none", None, tmp_path)) as shells,
        pytest.raises(LoginRefused, match="cannot be read") as refused,
    ):
        shells.guest("127.0.0.1", server.port, "root", pinned, lock=NoLock()).run(["x"])
    assert "SSH_KEY_PATH" in refused.value.cure


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The socket of an SSH agent without keys."""
    said = subprocess.run(["ssh-agent", "-s"], capture_output=True, text=True, check=True, timeout=10).stdout
    variables = dict(part.split("=", 1) for part in said.replace("\n", "").split(";") if "=" in part)
    monkeypatch.setenv("SSH_AGENT_PID", variables["SSH_AGENT_PID"])
    yield variables["SSH_AUTH_SOCK"]
    subprocess.run(["ssh-agent", "-k"], capture_output=True, check=True, timeout=10)


@pytest.mark.parametrize(
    ("socket_path", "cure"),
    [
        ("{agent}", "ssh-add "),
        ("/run/of-an-agent-that-ended", 'terminal:\n  eval "$(ssh-agent)"\n  ssh-add '),
        ("", 'terminal:\n  eval "$(ssh-agent)"\n  ssh-add '),
    ],
)
def test_key_with_a_passphrase_points_to_the_agent(
    tmp_path: Path, server: SshServer, monkeypatch: pytest.MonkeyPatch, agent: str, socket_path: str, cure: str
) -> None:
    monkeypatch.setenv("SSH_AUTH_SOCK", socket_path.format(agent=agent))
    locked = tmp_path / "locked"
    locked.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key(passphrase="secret"))
    pinned = PinnedKey((HostKey.parse(server.host_key_line),))
    with (
        SshPool(SshSettings("root", locked, None, tmp_path)) as shells,
        pytest.raises(LoginRefused, match="passphrase") as refused,
    ):
        shells.guest("127.0.0.1", server.port, "root", pinned, lock=NoLock()).run(["x"])
    assert cure in refused.value.cure


def test_unknown_host_key_is_refused_with_scan_and_compare(tmp_path: Path, key: Path, server: SshServer) -> None:
    known_hosts = tmp_path / "empty"
    with (
        SshPool(SshSettings("root", key, known_hosts, tmp_path)) as shells,
        pytest.raises(UnknownHostKey, match="not in known_hosts") as refused,
    ):
        shells.node("127.0.0.1", server.port).run(["x"])
    assert f"ssh-keyscan -p {server.port} 127.0.0.1 >> {known_hosts}" in refused.value.cure
    assert "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub" in refused.value.cure
    assert not known_hosts.exists()
    assert server.commands == []


def test_changed_host_key_is_refused_with_the_file_that_holds_the_old_one(
    tmp_path: Path, key: Path, server: SshServer
) -> None:
    known_hosts = tmp_path / "known_hosts"
    other = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode().split()[:2]
    known_hosts.write_text(f"[127.0.0.1]:{server.port} {' '.join(other)}\n")
    with (
        SshPool(SshSettings("root", key, known_hosts, tmp_path)) as shells,
        pytest.raises(ChangedHostKey, match="has changed") as refused,
    ):
        shells.node("127.0.0.1", server.port).run(["x"])
    assert f"ssh-keygen -R '[127.0.0.1]:{server.port}' -f {known_hosts}" in refused.value.cure


def test_guest_with_another_key_than_the_pinned_one_is_refused(shells: SshPool, server: SshServer) -> None:
    with pytest.raises(ChangedHostKey, match="is pinned"):
        shells.guest(
            "127.0.0.1", server.port, "ubuntu", PinnedKey((HostKey("ssh-ed25519", "AAAA"),)), lock=NoLock()
        ).run(["x"])


def test_key_learned_once_is_kept(shells: SshPool, server: SshServer) -> None:
    trust = TrustOnFirstUse()
    guest = shells.guest("127.0.0.1", server.port, "ubuntu", trust, lock=NoLock())
    guest.run(["x"])
    guest.close()
    guest.run(["y"])
    assert str(trust.learned) == server.host_key_line
    with pytest.raises(ChangedHostKey):
        trust.check("127.0.0.1", server.port, HostKey("ssh-ed25519", "AAAA"))


def test_guest_behind_a_node_is_reached_through_its_connection(shells, server, tmp_path, key):
    with ssh_server(tmp_path / "other", answer) as inner:
        node, trust = shells.node("127.0.0.1", server.port), TrustOnFirstUse()
        guest = shells.guest("127.0.0.1", inner.port, "ubuntu", trust, node, lock=NoLock())
        with pytest.raises(LoginRefused):
            guest.run(["x"])
        key.write_bytes((tmp_path / "other").read_bytes())
        assert guest.run(["hello"]).stdout == "hello"
    assert server.forwarded == [("127.0.0.1", inner.port)] * 2
    assert server.logins == 1
    through = f"-J root@127.0.0.1:{server.port}"
    assert guest.ssh_command == f"ssh -i {key} {through} -p {inner.port} ubuntu@127.0.0.1"


def test_guest_can_be_closed_while_the_connection_to_its_node_breaks(shells, server, monkeypatch):
    node = shells.node("127.0.0.1", server.port)
    guest = shells.guest("127.0.0.1", server.port, "u", TrustOnFirstUse(), node, lock=NoLock())
    guest.run(["x"])

    with monkeypatch.context() as broken:
        broken.setattr("paramiko.packet.Packetizer.write_all", Mock(side_effect=EOFError))
        guest.close()
        node.close()

    assert guest.run(["hello"]).stdout == "hello"


def test_guest_that_does_not_answer_its_node_is_unreachable(shells, server):
    guest = shells.guest(
        "127.0.0.1", closed_port(), "u", TrustOnFirstUse(), shells.node("127.0.0.1", server.port), lock=NoLock()
    )
    with pytest.raises(Unreachable, match=f"through root@127.0.0.1:{server.port}: no connection"):
        guest.run(["x"])


def test_node_without_forwarding_is_distinguished_from_a_stopped_guest(tmp_path, key):
    with ssh_server(key, answer, "forwarding") as server:
        (tmp_path / "known_hosts").write_text(server.known_hosts_line)
        with SshPool(SshSettings("root", key, tmp_path / "known_hosts", tmp_path)) as shells:
            guest = shells.guest(
                "fe80::1%vmbr0", 22, "u", TrustOnFirstUse(), shells.node("127.0.0.1", server.port), lock=NoLock()
            )
            with pytest.raises(ForwardingRefused, match="fe80::1%vmbr0") as refused:
                guest.run(["x"])
    assert "AllowTcpForwarding yes" in refused.value.cure


def test_proxy_command_of_ssh_config_is_used(tmp_path, key, server, monkeypatch):
    monkeypatch.setattr(
        "homelab.clients.ssh.connect.HANDSHAKE_TIMEOUT_S", 60.0
    )  # a busy machine is slow to start a program
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(f"[pve1]:{server.port} {server.host_key_line}\n")
    relay = tmp_path / "relay.py"
    relay.write_text(RELAY)
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").write_text(f"Host pve1\n  ProxyCommand {sys.executable} {relay} 127.0.0.1 %p\n")
    with SshPool(SshSettings("root", key, known_hosts, tmp_path)) as shells:
        assert shells.node("pve1", server.port).run(["hello"]).stdout == "hello"


RELAY = """
import os, socket, sys, threading
peer = socket.create_connection((sys.argv[1], int(sys.argv[2])))
def up():
    while data := os.read(0, 65536):
        peer.sendall(data)
    peer.shutdown(socket.SHUT_WR)
threading.Thread(target=up, daemon=True).start()
while data := peer.recv(65536):
    os.write(1, data)
"""


def closed_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def test_key_that_only_the_agent_can_use_logs_in_where_ssh_config_names_it(
    tmp_path: Path, key: Path, server: SshServer, agent: str
) -> None:
    """As with `IdentitiesOnly yes`, a passphrase, or a password manager that keeps the private key."""
    (tmp_path / ".ssh").mkdir()
    named = f"IdentityAgent {agent}\nIdentityFile {tmp_path}/my.pub\n"
    (tmp_path / ".ssh" / "config").write_text(f"{named}IdentitiesOnly yes\n")
    (tmp_path / "known_hosts").write_text(server.known_hosts_line)
    environment = {**os.environ, "SSH_AUTH_SOCK": agent}
    subprocess.run(["ssh-add", "-q", str(key)], env=environment, check=True, timeout=10)
    public = subprocess.run(["ssh-keygen", "-y", "-f", str(key)], capture_output=True, check=True, timeout=10).stdout
    (tmp_path / "my.pub").write_bytes(public)
    with SshPool(SshSettings("root", None, tmp_path / "known_hosts", tmp_path)) as shells:
        assert shells.node("127.0.0.1", server.port).run(["hello"]).stdout == "hello"


def test_key_of_another_user_gets_a_command_to_take_it_over(
    shell: Shell, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    denied = PermissionError(errno.EACCES, "Permission denied", str(key))
    monkeypatch.setattr(paramiko.Ed25519Key, "from_private_key_file", Mock(side_effect=denied))

    with pytest.raises(LoginRefused, match=r"cannot be read \(Permission denied\)") as refused:
        shell.connect()

    assert f'sudo chown "$USER" {key}\n' in refused.value.cure


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (paramiko.SSHException("Timeout opening channel."), "Timeout opening channel."),
        (EOFError(), "no answer within 5s"),
    ],
)
def test_tunnel_that_gets_no_answer_is_unreachable_but_not_forbidden(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, error: Exception, why: str
) -> None:
    monkeypatch.setattr(paramiko.Transport, "open_channel", Mock(side_effect=error))

    shell.check_forwarding()
    with pytest.raises(Unreachable) as failed:
        shell.tunnel("192.0.2.5", 22)

    assert failed.value.why == why


def test_closing_does_not_wait_for_a_login_in_progress(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    closing = threading.Thread(target=shell.close, daemon=True)

    def connect_while_closing(*_args: object) -> socket.socket:
        closing.start()
        closing.join(60)
        assert not closing.is_alive()
        raise TimeoutError

    monkeypatch.setattr("socket.create_connection", connect_while_closing)

    with pytest.raises(NoAnswer):
        shell.connect()


def test_program_that_the_server_refuses_to_start_only_ends_its_output(tmp_path: Path, key: Path) -> None:
    with ssh_server(key, answer, "exec") as server, SshPool(SshSettings("root", key, None, tmp_path)) as shells:
        program = shells.guest("127.0.0.1", server.port, "root", TrustOnFirstUse(), lock=NoLock()).start(["perl"])

        program.send_line("request")

        assert list(program.lines()) == []
