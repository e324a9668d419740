"""The interfaces through which SSH uses a machine, and a Proxmox node controls its guests."""

from __future__ import annotations

import getopt
import posixpath
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from pvelab.clock import LabClock
    from pvelab.proxmox.state import Vm, Volume
    from pvelab.shell.files import FileSystem


@dataclass(slots=True)
class Account:
    """A user of a machine: whether `sudo -n` works for them, and keys that may log in beside ~/.ssh/authorized_keys."""

    name: str
    uid: int
    home: str
    authorized_keys: list[str] = field(default_factory=list)
    sudo: bool = False


class Input:
    """The standard input of a command. This base class is always empty."""

    async def chunk(self) -> bytes:
        """The next piece, waiting for it; empty at the end."""
        return b""

    async def read(self) -> bytes:
        """All input up to its end."""
        data = bytearray()
        while chunk := await self.chunk():
            data += chunk
        return bytes(data)


Output = Callable[[bytes], Awaitable[None]]
"""Takes what a command writes. Raises OSError (no space left, broken pipe)."""


@dataclass(frozen=True, slots=True)
class Executed:
    """A program that ran: its arguments, its user, and the files that received its output."""

    argv: tuple[str, ...]
    user: str
    writes: tuple[str, ...] = ()


async def _stay() -> None:
    """Leave output where it is until the command has ended."""


@dataclass(slots=True)
class Process:
    """A running command, with its arguments, input and output.

    After `2>&1`, `out` and `err` are the same buffer. `flush` sends their content. The caller flushes at the end, and a
    command flushes earlier if its output is large or is being watched.
    """

    machine: Machine
    argv: list[str]
    stdin: Input = field(default_factory=Input)
    env: dict[str, str] = field(default_factory=dict)
    user: str = "root"
    cwd: str = "/root"
    shell: str = "sh: 1"
    """How its shell calls itself in complaints: its name or script, and the line."""
    writes: tuple[str, ...] = ()
    """The files that its output goes to."""
    executed: list[Executed] = field(default_factory=list)
    """All programs of the command line, those that others started included."""
    out: bytearray = field(default_factory=bytearray)
    err: bytearray = field(default_factory=bytearray)
    flush: Callable[[], Awaitable[None]] = _stay
    limit_s: float | None = None
    """The limit set by `timeout`. Only programs that could run forever check it."""

    async def read(self) -> bytes:
        """All input up to its end."""
        return await self.stdin.read()

    def path(self, name: str) -> str:
        """The absolute path of a file name given to the command."""
        return name if name.startswith("/") else posixpath.join(self.cwd, name)

    def print(self, text: str) -> None:
        """Write a line to standard output."""
        self.out += text.encode() + b"\n"

    def print_error(self, text: str) -> None:
        """Write a line to standard error."""
        self.err += text.encode() + b"\n"


Command = Callable[[Process], Awaitable[int]]


class UsageError(Exception):
    """The arguments are invalid or not emulated. The message says which, and `code` is the exit code."""

    def __init__(self, text: str, code: int = 1) -> None:
        super().__init__(text)
        self.code = code


def read_options(process: Process, short: str = "", long: Sequence[str] = ()) -> tuple[dict[str, str], list[str]]:
    """A program's options as getopt(3) reads them, and its other words. Raises UsageError.

    Values of an option that is given repeatedly are lines of one text.
    """
    try:
        found, words = getopt.gnu_getopt(process.argv[1:], short, list(long))
    except getopt.GetoptError as refused:
        raise UsageError(f"unrecognized option '{refused.opt}'") from None
    return {name: "\n".join(text for one, text in found if one == name) for name, _ in found}, words


class Machine(Protocol):
    """A machine that accepts logins: a Proxmox node, a guest or an external k3s server."""

    hostname: str
    address: str
    clock: LabClock
    files: FileSystem
    accounts: dict[str, Account]

    def command(self, name: str) -> Command | None:
        """Look up a command. None results in `sh: 1: NAME: not found` and exit code 127."""
        ...


class AgentSilent(Exception):
    """Nothing answers on the guest agent's socket."""


class AgentError(Exception):
    """The guest agent answered with an error; the text is its own, without Proxmox's `Agent error: `."""

    def __init__(self, text: str, kind: str = "GenericError") -> None:
        super().__init__(text)
        self.kind = kind


@dataclass(frozen=True, slots=True)
class Traffic:
    """What a guest has transferred since QEMU started."""

    sent_bytes: int
    """The host counts these itself, at the VM's network devices."""
    disk_bytes: tuple[int, int] | None
    """The bytes read and written. None if QEMU does not answer the host's queries."""


class GuestSide(Protocol):
    """The machines inside the VMs, as seen by the node that powers them."""

    def power_on(self, vm: Vm) -> None:
        """QEMU has started; the guest begins to boot from vm's disk and cloud-init drive."""

    def power_off(self, vm: Vm) -> None:
        """The power is cut (stop, end of a shutdown, host going down)."""

    def pause(self, vm: Vm) -> None: ...

    def resume(self, vm: Vm) -> None: ...

    def disks_changed(self, vm: Vm) -> None:
        """A disk was plugged into a VM that runs, or taken out of it."""

    def save_disk(self, volume: Volume, snapshot: str) -> None:
        """A snapshot is taken of a disk."""

    def restore_disk(self, volume: Volume, snapshot: str) -> None:
        """The disk is again as it was at the snapshot; the VM that has it is off."""

    def read_disk(self, volume: Volume) -> object:
        """A copy of what is on a disk now, for a backup."""
        ...

    def write_disk(self, volume: Volume, contents: object) -> None:
        """Write content from `read_disk` to a new disk."""

    def remove(self, vm: Vm) -> None:
        """The VM and its disks were destroyed."""

    def traffic(self, vm: Vm) -> Traffic:
        """Return the counters of a VM that runs."""
        ...

    def obeys_acpi(self, vm: Vm) -> bool:
        """Does the guest shut down when asked (booted far enough)?"""
        ...

    def begin_shutdown(self, vm: Vm) -> float:
        """Start a shutdown, and return how many seconds longer it takes than that of an idle guest."""
        ...

    def is_stopping_services(self, vm: Vm) -> bool:
        """Return whether the guest is still running the stop commands of its services."""
        ...

    def agent(self, vm: Vm, command: str, params: Mapping[str, Any]) -> Any:
        """The agent's own answer (`ping`, `network-get-interfaces`, `exec`, `file-read`...).

        Data is decoded text as the API shows it, params are named as in the API. Raises AgentSilent, AgentError.
        """
        ...
