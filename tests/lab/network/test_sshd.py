"""Independent SSH clients (paramiko, OpenSSH) log in to an emulated machine, run commands and upload files."""

from __future__ import annotations

import asyncio
import base64
import shutil
import socket
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar
from unittest.mock import AsyncMock

import asyncssh
import paramiko
import pytest

from lab.shell_machine import PlainMachine, plain_machine
from pvelab.network.certs import ssh_key_pair
from pvelab.network.machines import Machine
from pvelab.network.sshd import SshHooks, SshRequest, SshServer
from pvelab.proxmox.state import Action

T = TypeVar("T")
HOST_KEY = ssh_key_pair("root@plain")


@dataclass(slots=True)
class Server:
    """A served machine, and what a test needs to reach it."""

    machine: PlainMachine
    ssh: SshServer
    port: int
    key_path: Path
    on_its_thread: Callable[[Callable[[], None]], object]
    requests: list[SshRequest] = field(default_factory=list)

    def client(self, user: str = "root", key_path: Path | None = None) -> paramiko.SSHClient:
        """A logged-in paramiko client that has checked the host key."""
        client = paramiko.SSHClient()
        name, key = HOST_KEY.public_line.split()[:2]
        client.get_host_keys().add(f"[127.0.0.1]:{self.port}", name, paramiko.Ed25519Key(data=base64.b64decode(key)))
        client.connect(
            "127.0.0.1",
            self.port,
            user,
            key_filename=str(key_path or self.key_path),
            allow_agent=False,
            look_for_keys=False,
            sock=_quick_socket(self.port),
        )
        return client


def _quick_socket(port: int) -> socket.socket:
    made = socket.create_connection(("127.0.0.1", port))
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made


def _key_pair(path: Path) -> str:
    key = asyncssh.generate_private_key("ssh-ed25519")
    path.write_bytes(key.export_private_key("openssh"))
    path.chmod(0o600)
    return key.export_public_key("openssh").decode().strip()


@pytest.fixture
def served(tmp_path: Path) -> Callable[[Callable[[Server], T]], T]:
    """Runs a client's part in a thread beside a served machine."""
    public = _key_pair(tmp_path / "key")
    _key_pair(tmp_path / "other-key")

    def use(client: Callable[[Server], T]) -> T:
        async def both() -> T:
            machine = plain_machine(asyncio.get_running_loop())
            for account in machine.accounts.values():
                account.authorized_keys = [f"{public} tester"]
            ssh = SshServer(lambda: machine, SshHooks())
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]
            await ssh.listen(HOST_KEY.private_openssh, "127.0.0.1", port)
            server = Server(machine, ssh, port, tmp_path / "key", asyncio.get_running_loop().call_soon_threadsafe)
            ssh.hooks.record = server.requests.append
            try:
                return await asyncio.wait_for(asyncio.to_thread(client, server), timeout=20)
            finally:
                await ssh.close()

        return asyncio.run(both())

    return use


Use = Callable[[Callable[[Server], T]], T]


def _run(client: paramiko.SSHClient, command: str, stdin: bytes = b"") -> tuple[int, bytes, bytes]:
    sent, out, err = client.exec_command(command, timeout=10)
    with suppress(EOFError, OSError):  # a server that cuts the connection may do so before this
        sent.channel.sendall(stdin)
        sent.channel.shutdown_write()
    return out.channel.recv_exit_status(), out.read(), err.read()


def wait_for(client: paramiko.SSHClient, path: str) -> None:
    """Wait until the file exists."""
    while _run(client, f"ls {path}")[0]:
        _run(client, "sleep 1")


def test_command_gives_output_errors_and_exit_code(served: Use[tuple[int, bytes, bytes]]) -> None:
    answer = served(lambda server: _run(server.client(), "echo out; cat; ls /none", b"in\n"))
    assert answer == (2, b"out\nin\n", b"ls: cannot access '/none': No such file or directory\n")


def test_command_does_not_wait_for_input_that_it_does_not_read(served: Use[int]) -> None:
    def leave_input_open(server: Server) -> int:
        _, out, _ = server.client().exec_command("true", timeout=5)
        return out.channel.recv_exit_status()

    assert served(leave_input_open) == 0


@pytest.mark.parametrize(("user", "key"), [("root", "other-key"), ("nobody", "key")])
def test_wrong_key_or_user_is_refused(served: Use[None], tmp_path: Path, user: str, key: str) -> None:
    def refused(server: Server) -> None:
        with pytest.raises(paramiko.AuthenticationException):
            server.client(user, tmp_path / key)

    served(refused)


@pytest.mark.parametrize(("wrong_keys", "logs_in"), [(5, True), (6, False)])
def test_client_may_offer_six_keys(served: Use[bool], tmp_path: Path, wrong_keys: int, logs_in: bool) -> None:
    def offer(server: Server) -> bool:
        with paramiko.Transport(_quick_socket(server.port)) as transport:
            transport.start_client(timeout=5)
            for name in ["other-key"] * wrong_keys + ["key"]:
                with suppress(paramiko.SSHException):
                    transport.auth_publickey("root", paramiko.PKey.from_path(tmp_path / name))
            return transport.is_authenticated()

    assert served(offer) is logs_in


def test_password_login_is_not_offered(served: Use[list[str]]) -> None:
    def offered(server: Server) -> list[str]:
        with paramiko.Transport(_quick_socket(server.port)) as transport:
            transport.start_client(timeout=5)
            with pytest.raises(paramiko.BadAuthenticationType) as refused:
                transport.auth_none("root")
        return list(refused.value.allowed_types)

    assert served(offered) == ["publickey"]


def test_big_input_arrives_whole(served: Use[tuple[int, bytes, bytes]]) -> None:
    data = bytes(range(256)) * 20_000
    answer = served(lambda server: _run(server.client(), "cat > /tmp/big && stat -c %s /tmp/big", data))
    assert answer == (0, b"5120000\n", b"")


def test_many_commands_at_once_are_all_answered(served: Use[list[int]]) -> None:
    def many(server: Server) -> list[int]:
        client = server.client()
        channels = [client.exec_command(f"sleep 2; ls /{n}")[1].channel for n in ("none", "tmp") * 5]
        return [channel.recv_exit_status() for channel in channels]

    assert served(many) == [2, 0] * 5


def test_command_continues_with_closed_input_after_its_client_disconnects(served: Use[bytes]) -> None:
    def go_away(server: Server) -> bytes:
        client = server.client()
        given, _, _ = client.exec_command("cat > /tmp/half && sleep 5 && mv /tmp/half /tmp/whole")
        given.write(b"only this")
        wait_for(client, "/tmp/half")
        client.close()
        second = server.client()
        wait_for(second, "/tmp/whole")
        return _run(second, "cat /tmp/whole")[1]

    assert served(go_away) == b"only this"


def test_command_whose_client_has_gone_ends_when_it_writes(served: Use[bytes]) -> None:
    def go_away(server: Server) -> bytes:
        client = server.client()
        client.exec_command("touch /tmp/begun; sleep 5; echo word; touch /tmp/after")
        wait_for(client, "/tmp/begun")
        client.close()
        second = server.client()
        while not any(request.command_line.startswith("touch") for request in server.requests):
            _run(second, "sleep 1")
        return _run(second, "ls /tmp")[1]

    assert served(go_away) == b"begun\n"


def test_power_cut_kills_commands_also_those_without_a_client(served: Use[list[SshRequest]]) -> None:
    def lose_power(server: Server) -> list[SshRequest]:
        client = server.client()
        client.exec_command("sleep 3600; touch /tmp/after")
        _run(client, "true")
        client.close()
        server.on_its_thread(server.ssh.kill_commands)
        second = server.client()
        while not any(request.command_line.startswith("sleep") for request in server.requests):
            _run(second, "true")
        return server.requests

    killed = next(request for request in served(lose_power) if request.command_line.startswith("sleep"))
    assert killed.exit_code is None
    assert [one.argv for one in killed.executed] == [("sleep", "3600")]


def test_killed_command_ends_by_a_signal_and_without_an_exit_code(served: Use[int]) -> None:
    def kill(server: Server) -> int:
        client = server.client()
        channel = client.exec_command("touch /tmp/begun; sleep 3600")[1].channel
        wait_for(client, "/tmp/begun")
        server.on_its_thread(server.ssh.kill_commands)
        return channel.recv_exit_status()

    assert served(kill) == -1


def test_requests_are_recorded_with_the_programs_that_ran(served: Use[list[SshRequest]]) -> None:
    def ask(server: Server) -> list[SshRequest]:
        _run(server.client("ubuntu"), "sudo -n cat /etc/none > /tmp/out")
        return server.requests

    (request,) = served(ask)
    assert (request.user, request.exit_code) == ("ubuntu", 1)
    assert [(one.argv, one.user, one.writes) for one in request.executed] == [
        (("sudo", "-n", "cat", "/etc/none"), "ubuntu", ("/tmp/out",)),
        (("cat", "/etc/none"), "root", ()),
    ]


@pytest.mark.parametrize(("kind", "is_done"), [("reset", b""), ("reset-after", b"f\n")])
def test_connection_cut_by_a_fault_gives_no_exit_code(served: Use[bytes], kind: str, is_done: bytes) -> None:
    def be_cut(server: Server) -> bytes:
        async def cut(_machine: Machine, _user: str, text: str) -> Action | None:
            return Action("reset" if kind == "reset" else "reset-after") if "touch" in text else None

        server.ssh.hooks.intercept = cut
        assert _run(server.client(), "touch /tmp/f")[0] == -1
        assert server.requests[0].exit_code is None
        return _run(server.client(), "ls /tmp")[1]

    assert served(be_cut) == is_done


def test_fault_may_answer_in_place_of_the_command(served: Use[tuple[int, bytes, bytes]]) -> None:
    def ask(server: Server) -> tuple[int, bytes, bytes]:
        server.ssh.hooks.intercept = AsyncMock(return_value=Action("answer", 5, "no"))
        return _run(server.client(), "true")

    assert served(ask) == (5, b"", b"no\n")


@pytest.mark.parametrize(("ending", "exit_code"), [(b"exit 3\r", 3), (b"\x04", 0)])
def test_terminal_gets_a_prompt_that_survives_typing_errors(served: Use[object], ending: bytes, exit_code: int) -> None:
    def type_lines(server: Server) -> tuple[list[bytes], int]:
        with paramiko.SSHClient() as client:
            client.set_missing_host_key_policy(paramiko.AutoAddPolicy())
            client.connect("127.0.0.1", server.port, "root", key_filename=str(server.key_path), allow_agent=False)
            channel = client.invoke_shell()
            channel.resize_pty(100, 30)
            channel.sendall(b"echo $(\rexit 9\x03\x1b[Awhoamx\x7fi\r" + ending)
            return channel.makefile("rb").read().split(b"\r\n")[-3:-2], channel.recv_exit_status()

    assert served(type_lines) == ([b"root"], exit_code)


@pytest.mark.skipif(not shutil.which("ssh"), reason="OpenSSH's client is not installed")
def test_openssh_runs_a_command_and_gets_no_prompt(served: Use[list[str]], tmp_path: Path) -> None:
    def ask(server: Server) -> list[str]:
        (tmp_path / "known_hosts").write_text(f"[127.0.0.1]:{server.port} {HOST_KEY.public_line}")
        options = ["-F", "none", "-i", str(server.key_path), "-o", f"UserKnownHostsFile={tmp_path / 'known_hosts'}"]
        ssh = ["ssh", *options, "-p", str(server.port), "root@127.0.0.1"]
        ended = [subprocess.run(words, capture_output=True, text=True, timeout=10) for words in ([*ssh, "whoami"], ssh)]
        return [one.stdout + one.stderr for one in ended]

    answer, refusal = served(ask)
    assert answer == "root\n"
    assert "the machines of the lab have no prompt: give ssh a command" in refusal
