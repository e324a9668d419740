"""A fake shell whose responses come from a function, for tests that do not need real SSH."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Sequence
from unittest.mock import Mock

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.options import HostOptions
from homelab.clients.ssh.shell import CommandResult, Readable, Shell
from homelab.volume_backups.host_access import Host
from lab.shell_machine import plain_machine
from pvelab.shell.command_line import run

Respond = Callable[[str, bytes], CommandResult]


def done(stdout: str = "", stderr: str = "", exit_code: int = 0) -> CommandResult:
    return CommandResult(exit_code, stdout, stderr, stdout.encode())


def _no_options() -> HostOptions:
    raise AssertionError("a fake machine is not connected to")


class NoProgram:
    """A program that ends at once, as if it were not installed."""

    def send_line(self, line):
        pass

    def lines(self):
        return iter(())

    def close(self):
        pass


class FakeShell(Shell):
    """Records its commands. `hostname` returns the given name, unless that is empty."""

    def __init__(self, respond: Respond, name: str = "pve1") -> None:
        super().__init__(_no_options, SshTarget(name, user="root"))
        self.commands: list[str] = []
        self.inputs: list[bytes] = []
        self.limits_s: list[float] = []
        self._respond = respond
        self._name = name

    def connect(self) -> None:
        """Connecting always succeeds."""

    def start(self, _command: Sequence[str]) -> NoProgram:
        return NoProgram()

    def run(
        self, command: Sequence[str], *, stdin: bytes | Readable | None = None, timeout_s: float = 30
    ) -> CommandResult:
        line = shlex.join(command)
        if line == "hostname" and self._name:
            return done(f"{self._name}\n")
        typed = stdin if isinstance(stdin, bytes | None) else _everything(stdin)
        self.commands.append(line)
        self.limits_s.append(timeout_s)
        self.inputs.append(typed or b"")
        return self._respond(line, typed or b"")


def _everything(source: Readable) -> bytes:
    data = b""
    while chunk := source.read(1 << 16):
        data += chunk
    return data


class FileShell(FakeShell):
    """A fake shell that runs any command that `respond` does not handle on an emulated file system."""

    def __init__(self, respond: Callable[[str, bytes], CommandResult | None] = lambda *_: None) -> None:
        loop = asyncio.new_event_loop()
        loop.close()
        machine = plain_machine(loop)
        self.files = machine.files

        def answer(line: str, typed: bytes) -> CommandResult:
            if (given := respond(line, typed)) is not None:
                return given
            ended = asyncio.run(run(machine, "root", line, typed))
            return CommandResult(ended.exit_code, ended.out.decode(), ended.err.decode(), ended.out)

        super().__init__(answer)


def connect_host(machine):
    """Return a Proxmox host whose commands this machine runs."""
    return Host(Mock(spec=Proxmox, root=lambda _name: machine), "pve1", via="pve1")
