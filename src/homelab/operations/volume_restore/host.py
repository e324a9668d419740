"""Runs commands as root on the Proxmox host that has a backup, even if `.env` does not name that host."""

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from homelab.clients.proxmox.ssh_transport import SshTransport, node_command_error
from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import CommandResult, OutputSink
from homelab.volume_backups.reader import ArchiveReader

STEP_TIMEOUT_S = 3600
"""For a command that reads a directory tree or frees a volume."""
COPY_TIMEOUT_S = 24 * 3600


class Host(NamedTuple):
    """A Proxmox host. With `login`, the transport leads to another host, which logs in to this one."""

    name: str
    transport: SshTransport
    login: Sequence[str] = ()

    def run(self, command: Sequence[str]) -> CommandResult:
        return self.transport.run(self._forward(command), timeout_s=STEP_TIMEOUT_S)

    def output(self, command: Sequence[str], accept: checked.Accept | None = None) -> str:
        """Return the command's output. Raise Failed if it fails, unless `accept` takes that for an answer."""
        result = self.run(command)
        if result.exit_code and not (accept and accept(result)):
            raise node_command_error(checked.Failure(command, result))
        return result.stdout

    def stream(self, command: Sequence[str], on_stdout: OutputSink, stdin: bytes | None = None) -> CommandResult:
        return self.transport.stream(self._forward(command), on_stdout, stdin=stdin, timeout_s=COPY_TIMEOUT_S)

    def _forward(self, command: Sequence[str]) -> Sequence[str]:
        return [*self.login, shlex.join(command)] if self.login else command


def connect(reader: ArchiveReader, name: str) -> Host:
    """Raises Unreachable without a root login."""
    pve = reader.context.pve
    if name in pve.links:
        return Host(name, pve.root(name))
    return Host(name, pve.root(pve.any_connected_host), reader.format_login(name))
