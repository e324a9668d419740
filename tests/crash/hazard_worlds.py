"""Random worlds in which disruptive commands meet hazards: as plain data, drawn from a number."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from random import Random

from crash.points import Moment
from crash.worlds import NODES, VIAS
from support.scenarios.releases import NEXT_MINOR

SERVERS = NODES[:3]


class Hazard(Enum):
    """What makes a command dangerous for the VM that it works on."""

    OLD_DISK_BORROWED = "a rescue VM has its old OS disk"
    OS_DISK_BORROWED = "it is off, and a rescue VM has its OS disk"
    DATA_DISK_BORROWED = "it is off, and a rescue VM has its data disk"
    DISK_DECLARED = "VM_OPTIONS gives it the disk of a rescue VM"
    DEVICE_LOST = "its mapped device is unplugged"
    SERVER_CRASHED = "another server has crashed"


class Onset(Enum):
    """When a hazard arises."""

    BEFORE = "before the command"
    DRAIN = "during the command's first drain"
    KILL = "after the command was killed, and before a run resumes its work"


COMMANDS = {
    "run": "run",
    "cron": "--cron",
    "resize": "--yes",
    "rebuild": "--replace {vm}",
    "renew": "renew {vm}",
    "undo": "undo {vm} --yes",
    "restart": "restart {vm}",
    "stop": "stop {vm}",
    "start": "start {vm}",
    "data-disk": "data-disk {vm}",
    "upgrade": f"upgrade --to {NEXT_MINOR} --yes",
    "delete": "delete-vm {vm} --yes",
}
"""`restart` and `stop` get no --yes, with which a user accepts the loss of quorum."""
_RESTARTING = ("resize", "rebuild", "renew", "undo", "restart")
_ON_STOPPED_VM = ("run", "cron", "start", "restart", "rebuild", "undo", "delete")
ENDANGERED = {
    Hazard.OLD_DISK_BORROWED: ("undo", "undo", "delete", "rebuild"),
    Hazard.OS_DISK_BORROWED: _ON_STOPPED_VM,
    Hazard.DATA_DISK_BORROWED: _ON_STOPPED_VM,
    Hazard.DISK_DECLARED: ("resize", "restart", "rebuild", "renew"),
    Hazard.DEVICE_LOST: _RESTARTING,
    Hazard.SERVER_CRASHED: (*_RESTARTING, "stop", "data-disk", "upgrade", "delete"),
}
"""The commands that each hazard matters to."""
NEEDS_STOPPED_VM = (Hazard.OS_DISK_BORROWED, Hazard.DATA_DISK_BORROWED)


@dataclass(frozen=True, slots=True)
class Encounter:
    """A command on the VM of `node` meets a hazard, which then lasts until the end of the world.

    `other` has the server that may crash. `after_s` pass once the hazard is there, so k3s may or may not know of it.
    `kill_at` counts only the writes to Proxmox.
    """

    command: str
    node: str
    hazard: Hazard
    onset: Onset
    other: str
    after_s: float
    via: str
    kill_at: int
    moment: Moment


@dataclass(frozen=True, slots=True)
class HazardSetting:
    """Three servers and an agent with `disks` disks each, and what happens to them."""

    disks: int
    encounters: tuple[Encounter, ...]
    is_computer_new: bool = False
    """Each hazard is met from a computer without a journal, the host keys of the VMs or a kubeconfig."""


def has_hazards(number: int) -> bool:
    """Return whether the world with that number is of this kind, as the last 10 of every 25 are."""
    return number % 25 >= 15


def draw_hazard_world(number: int) -> HazardSetting:
    """Return the world with that number."""
    random = Random(number)
    encounters = tuple(_draw_encounter(random) for _ in range(random.choice((1, 1, 2))))
    commands = {encounter.command for encounter in encounters}
    has_one_disk = "data-disk" in commands or ("undo" not in commands and random.randrange(4) == 0)
    return HazardSetting(1 if has_one_disk else 2, encounters, is_computer_new=number % 3 == 0)


def _draw_encounter(random: Random) -> Encounter:
    hazard = random.choice((*Hazard, Hazard.SERVER_CRASHED, Hazard.SERVER_CRASHED))
    command = random.choice(ENDANGERED[hazard])
    node = random.choice(SERVERS if hazard is Hazard.SERVER_CRASHED else NODES)
    drains = hazard not in NEEDS_STOPPED_VM and command != "data-disk"
    return Encounter(
        command,
        node,
        hazard,
        onset=random.choices(list(Onset), (2, 3 if drains else 0, 1))[0],
        other=random.choice([server for server in SERVERS if server != node]),
        after_s=random.choice((1.0, 120.0)),
        via=random.choice(VIAS),
        kill_at=random.randint(2, 10),
        moment=random.choice(list(Moment)),
    )
