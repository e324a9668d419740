"""A machine for shell tests, with coreutils and two users but without Proxmox."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

from pvelab.clock import LabClock
from pvelab.network.machines import Account, Command
from pvelab.shell.command_line import Result, run
from pvelab.shell.coreutils import COMMANDS
from pvelab.shell.files import FileSystem


@dataclass(slots=True)
class PlainMachine:
    """A machine on which `ubuntu` may use sudo and `guest` may not."""

    clock: LabClock
    files: FileSystem
    hostname: str = "plain"
    address: str = "127.0.0.1"
    commands: Mapping[str, Command] = field(default_factory=lambda: COMMANDS)
    accounts: dict[str, Account] = field(
        default_factory=lambda: {
            "root": Account("root", 0, "/root"),
            "ubuntu": Account("ubuntu", 1000, "/home/ubuntu", sudo=True),
            "guest": Account("guest", 1001, "/home/guest"),
        }
    )

    def command(self, name: str) -> Command | None:
        return self.commands.get(name)


def plain_machine(loop: asyncio.AbstractEventLoop) -> PlainMachine:
    """Create a machine whose clock runs a hundred times faster. Call this on the event loop's thread."""
    clock = LabClock(loop, pace=0.01)
    machine = PlainMachine(clock, FileSystem(clock.now))
    for path, owner, mode in (("/root", "root", 0o700), ("/tmp", "root", 0o1777), ("/etc", "root", 0o755)):
        machine.files.make_folder(path, parents=True)
        machine.files.change(path, mode=mode, owner=owner)
    for user in ("ubuntu", "guest"):
        machine.files.make_folder(f"/home/{user}", parents=True)
        machine.files.change(f"/home/{user}", owner=user)
    return machine


def run_on_plain_machine(text: str, user: str = "root", stdin: bytes = b"") -> Result:
    """Run shell text on a fresh machine."""

    async def start() -> Result:
        machine = plain_machine(asyncio.get_running_loop())
        return await asyncio.wait_for(run(machine, user, text, stdin), timeout=10)

    return asyncio.run(start())
