"""Uses a VM's QEMU guest agent: checks that it is running, lists its file systems, and runs commands."""

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import is_agent_not_running
from homelab.clients.proxmox.parsers import AgentFileSystem, AgentRefusal
from homelab.clients.ssh.shell import CommandResult, Readable
from homelab.errors import FORBIDDEN, Failed, HomelabError, Refused, or_none, run_hint
from homelab.model import TAG_KEEP, TAG_UNFINISHED, VmFacts


def has_agent_enabled(vm: VmFacts) -> bool:
    """Check whether the guest agent is enabled in the VM's Proxmox configuration."""
    return vm.config.has_agent_enabled


def _probe_agent(pve: Proxmox, vm: VmFacts) -> HomelabError | None:
    """Send the guest agent an ordinary request. Return the error, or None if it answers."""
    try:
        pve.agent_interfaces(vm.node, vm.vmid)
    except Failed as error:
        return error
    return None


def is_agent_responding(pve: Proxmox, vm: VmFacts) -> bool:
    """Check whether the guest agent answers. True proves that the OS is running, but False proves nothing."""
    return _probe_agent(pve, vm) is None


def is_agent_silent(pve: Proxmox, vm: VmFacts) -> bool:
    """Check whether Proxmox itself reports that the guest agent does not answer. Any other failure proves nothing."""
    error = _probe_agent(pve, vm)
    return isinstance(error, Refused) and is_agent_not_running(error)


def is_frozen(pve: Proxmox, vm: VmFacts) -> bool:
    """Check whether the guest agent says that the file systems are frozen. It then refuses all ordinary requests."""
    has_refused = isinstance(_probe_agent(pve, vm), AgentRefusal)
    return has_refused and bool(or_none(lambda: pve.agent_is_frozen(vm.node, vm.vmid)))


def describe_thaw(vm: VmFacts) -> str:
    text = f"If no backup, snapshot or replication is running, thaw its file systems. On {vm.node}, run:"
    return run_hint(text, f"qm guest cmd {vm.vmid} fsfreeze-thaw")


class AgentStatus(NamedTuple):
    """The result of querying a VM's guest agent."""

    is_missing: bool = False
    file_systems: tuple[AgentFileSystem, ...] = ()
    """Empty if the agent reported none."""
    has_refused: bool = False


def query_agent(pve: Proxmox, vm: VmFacts) -> AgentStatus:
    """Query the guest agent once, provided that it is enabled and the VM is not left alone.

    If the token may not query the agent, it counts as missing only in a new VM. If Proxmox gives no answer, the agent
    counts as present.
    """
    tags = vm.config.tags
    if TAG_KEEP in tags or not has_agent_enabled(vm):
        return AgentStatus()
    try:
        return AgentStatus(file_systems=pve.agent_file_systems(vm.node, vm.vmid))
    except Refused as error:
        if not vm.is_ours:  # a missing agent would be installed, but this OS is not homelab's
            return AgentStatus()
        return AgentStatus(is_missing=error.status != FORBIDDEN or TAG_UNFINISHED in tags)
    except Failed as error:
        return AgentStatus(has_refused=isinstance(error, AgentRefusal))


class AgentAnswers:
    """Lets the plan and the last check of a pass share one query of each guest agent."""

    def __init__(self, pve: Proxmox) -> None:
        self._pve = pve
        self._kept: dict[int, AgentStatus] = {}

    def peek(self, vm: VmFacts) -> AgentStatus:
        """Return the agent's answer, and keep it for the next call."""
        self._kept[vm.vmid] = self.take(vm)
        return self._kept[vm.vmid]

    def take(self, vm: VmFacts) -> AgentStatus:
        """Return the kept answer and forget it. Without one, query the agent."""
        return self._kept.pop(vm.vmid) if vm.vmid in self._kept else query_agent(self._pve, vm)


@dataclass(frozen=True, slots=True)
class GuestAgentShell:
    """Runs commands in a VM through its guest agent, as root and one at a time."""

    pve: Proxmox
    node: str
    vmid: int
    _lock: threading.Lock = field(default_factory=threading.Lock, compare=False)

    @property
    def where(self) -> str:
        return f"VM {self.vmid} on {self.node} (through the guest agent)"

    @property
    def ssh_command(self) -> str:
        return f"{self.pve.ssh_command(self.node)} qm guest exec {self.vmid} --"

    def run(
        self, command: Sequence[str], *, stdin: bytes | Readable | None = None, timeout_s: float = 30
    ) -> CommandResult:
        """Run a command with English messages, and with HOME set, which kubectl needs and the guest agent lacks."""
        assert stdin is None or isinstance(stdin, bytes), "the guest agent takes no stream"
        argv = ["env", "HOME=/root", "LC_MESSAGES=C", *command]
        with self._lock:
            return self.pve.agent_exec(self.node, self.vmid, argv, stdin=stdin, timeout_s=timeout_s)
