"""Runs commands as root on any host of the cluster. Another host logs in to one that `.env` does not name."""

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import CommandResult, OutputSink
from homelab.context import Context

STEP_TIMEOUT_S = 3600
"""For a command that reads a directory tree or frees a volume."""
COPY_TIMEOUT_S = 24 * 3600
SSH_FAILED = 255


class Host(NamedTuple):
    """A Proxmox host, and the way to it. Each method that runs a command raises Failed."""

    pve: Proxmox
    name: str
    via: str
    """The host to which this computer connects."""
    login: Sequence[str] = ()
    """The words with which `via` logs in to this host, unless they are the same."""

    @property
    def shell(self) -> Sequence[str]:
        """The words with which `via` runs a shell line on this host."""
        return self.login or ("sh", "-c")

    def forward(self, command: Sequence[str]) -> Sequence[str]:
        """Return the words with which `via` runs the command on this host."""
        return [*self.login, *map(shlex.quote, command)] if self.login else command  # ssh joins them for a shell

    def query(self, command: Sequence[str]) -> str:
        """Return the output of a quick command that only reads."""
        return checked.query(self.pve.root(self.via), self.forward(command)).stdout

    def is_login_refused(self) -> bool:
        """Return whether `via` cannot log in to this host."""
        return bool(self.login) and self.pve.root(self.via).run(self.forward(["true"])).exit_code == SSH_FAILED

    def change(self, command: Sequence[str]) -> None:
        """Run a command that changes the backups, unless this run has lost the cluster lock."""
        self.pve.run_backup_command(self.via, self.forward(command))

    def output(
        self,
        command: Sequence[str],
        accept: checked.Accept | None = None,
        *,
        stdin: bytes | None = None,
        timeout_s: float = STEP_TIMEOUT_S,
    ) -> str:
        """Return the output of a long command. `accept` may take a failure for an answer."""
        result = self.pve.root(self.via).run(self.forward(command), stdin=stdin, timeout_s=timeout_s)
        if result.exit_code and not (accept and accept(result)):
            raise node_command_error(checked.Failure(command, result))
        return result.stdout

    def stream(self, command: Sequence[str], on_stdout: OutputSink, stdin: bytes | None = None) -> CommandResult:
        return self.pve.root(self.via).stream(self.forward(command), on_stdout, stdin=stdin, timeout_s=COPY_TIMEOUT_S)


def reach(context: Context, name: str, *, via: str = "") -> Host:
    """Return the way to a host from `via`, or else from this computer. This makes no request."""
    pve = context.pve
    via = via or (name if name in pve.links else pve.any_connected_host)
    return Host(pve, name, via) if via == name else reach_from_others(context, name)._replace(via=via)


def reach_from_others(context: Context, name: str) -> Host:
    """Return the way to a host that works on every other one, for a command that is printed or kept for later."""
    login = nightly_unit.format_login(name, find_address(context, name))
    return Host(context.pve, name, context.pve.any_connected_host, login)


def find_address(context: Context, name: str) -> str:
    """Return the host's address in the cluster, or else its name."""
    members = context.cluster.members if context.cluster else ()
    return next((member.address for member in members if member.name == name), "") or name
