"""Random clusters, what is in them, and what happens there: as plain data, drawn from a number."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from crash.arena import LED_ELSEWHERE
from crash.points import Moment
from crash.stories import NO_BUS, NO_KVM
from pvelab.lab import LOCAL, LOCAL_LVM, LOCAL_ZFS, VMDATA, LabSpec, nodes_called

NODES = ("pve1", "pve2", "pve3", "pve4")
_DISK_STORAGES = (LOCAL_LVM, LOCAL_ZFS, VMDATA)
_TWINS = tuple(replace(one, name=f"{one.name}2", path=one.path and f"{one.path}2") for one in _DISK_STORAGES)
WORLD_SPEC = LabSpec(
    nodes=tuple(
        replace(
            node,
            cpus=8,
            memory_mib=32_768,
            memory_ratio=0.125,
            storages=(LOCAL, *_DISK_STORAGES, *_TWINS),
            bridges=("vmbr0", "vmbr1"),
        )
        for node in nodes_called(",".join(NODES))
    )
)
"""Every node can take every VM, on the same storage or on a twin of it."""
FOREIGN_VMIDS = (102, 103, 104, 200, 9000)
SIMILAR_NAMES = ("k3s-vm-pve", "k3s-vm-pve10", "k3s-vm-pve1-old", "vm-pve2", "k3s-vm-pve3x", "web")


class Condition(Enum):
    """The initial state of a configured node's VM."""

    HEALTHY = "healthy"
    ABSENT = "absent"
    CRASHED = "crashed"
    STOPPED = "stopped by a person"
    PAUSED = "paused"
    UNFINISHED = "made, and never started"
    LOCKED = "locked and down"
    PROTECTED = "protected and down"
    TEMPLATE = "a template"
    SNAPSHOT = "with a snapshot, and down"
    DATA_DISK = "with a disk of its own, and down"
    UNTAGGED = "made by hand, and down"
    KEPT = "tagged homelab-keep, and down"
    MANAGED = "managed by HA, and down"
    INTERNAL_ERROR = "with an internal error of QEMU"


MAY_BE_DELETED = frozenset(
    {Condition.CRASHED, Condition.STOPPED, Condition.PAUSED, Condition.UNFINISHED, Condition.UNTAGGED}
)
"""Conditions in which a run may ever delete the VM; also those that get into one of these later."""
CHANGES_LATER = frozenset({Condition.HEALTHY, Condition.ABSENT}) | MAY_BE_DELETED


@dataclass(frozen=True, slots=True)
class Foreign:
    """A VM that homelab does not manage."""

    vmid: int
    name: str
    node: str
    is_running: bool
    tags: str


@dataclass(frozen=True, slots=True)
class Run:
    """A homelab run with an optional fault. It is killed at its `kill_at`th write, unless that is 0.

    A node fault affects `faulty`. A fault that prevents VM starts prefers a node whose VM is down.
    """

    via: str
    is_cron: bool
    kill_at: int = 0
    moment: Moment = Moment.BEFORE
    fault: str = ""
    faulty: str = NODES[0]


@dataclass(frozen=True, slots=True)
class Reboot:
    """A host loses its power and gets it back."""

    node: str
    off_s: float


@dataclass(frozen=True, slots=True)
class Wait:
    """Time passes."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Switch:
    """The VM of a node is stopped by a user, or crashes."""

    node: str
    is_by_person: bool


@dataclass(frozen=True, slots=True)
class Migrate:
    """A user migrates the VM that was created on `node`. The target may have no block."""

    node: str
    target: str
    changes_storage: bool


@dataclass(frozen=True, slots=True)
class Outage:
    """A host dies, is cut off, or all lose quorum. The run follows `after_s` later, and then the outage ends."""

    fault: str
    node: str
    after_s: float
    run: Run


@dataclass(frozen=True, slots=True)
class HostLoss:
    """A host dies for good, and its VMs are given up `after_s` later. That command is killed as a `Run` is."""

    node: str
    after_s: float
    via: str
    kill_at: int
    moment: Moment
    is_replaced: bool
    host_returns: bool


Step = Run | Reboot | Wait | Switch | Migrate | Outage


@dataclass(frozen=True, slots=True)
class Setting:
    """A cluster of four nodes, of which the first `len(conditions)` are configured, and what happens in it.

    `disks`: so many has each VM that is there at the beginning. `loss` follows the steps.
    """

    conditions: tuple[Condition, ...]
    foreign: tuple[Foreign, ...]
    joins: bool
    steps: tuple[Step, ...]
    disks: int
    loss: HostLoss | None = None

    @property
    def nodes(self) -> tuple[str, ...]:
        """The configured nodes."""
        return NODES[: len(self.conditions)]

    @property
    def condition(self) -> Mapping[str, Condition]:
        """The initial condition of each node's VM."""
        return dict(zip(self.nodes, self.conditions, strict=True))


# what the faults of single runs are, by a name; {node} is the node that is meant
FAULTS: Mapping[str, tuple[str, Mapping[str, str]]] = {
    "api-down": ("api-down", {"node": "{node}"}),
    "ssh-refused": ("ssh-refused", {"node": "{node}"}),
    "bad-certificate": ("bad-certificate", {"node": "{node}"}),
    "node-down": ("node-down", {"node": "{node}"}),
    "bridge-missing": ("bridge-missing", {"node": "{node}"}),
    "no-quorum": ("no-quorum", {}),
    "cut-off": ("cut-off", {"node": "{node}"}),
    "create-fails": ("task-fails", {"kind": "qmcreate"}),
    "start-fails": ("task-fails", {"kind": "qmstart"}),
    "destroy-fails": ("task-fails", {"kind": "qmdestroy"}),
    "answers-lost": ("on", {"do": "reset-after", "times": "3", "node": "{node}"}),
    "errors": ("on", {"do": "error", "times": "3", "node": "{node}"}),
    "disk-full": ("on", {"do": "disk-full", "times": "1", "node": "{node}"}),
    "no-bus": ("task-fails", {"kind": "qmstart", "node": "{node}", "text": NO_BUS}),
    "no-kvm": ("task-fails", {"kind": "qmstart", "node": "{node}", **NO_KVM}),
    LED_ELSEWHERE: (LED_ELSEWHERE, {}),
}
OUTAGES = ("node-down", "cut-off", "no-quorum")
CANNOT_START = frozenset({"no-bus", "no-kvm"})
LASTING = sorted({*CANNOT_START, LED_ELSEWHERE})
"""Persistent faults. A killed run is repeated with the same fault."""
VIAS = ("api", "ssh", "auto")


def draw_world(number: int) -> Setting:
    """Return the world with that number. In one of three, the VMs have a single disk, as in earlier versions."""
    random = Random(number)
    conditions = _draw_conditions(random)
    foreign = tuple(_draw_foreign(random, vmid) for vmid in random.sample(FOREIGN_VMIDS, random.randint(0, 2)))
    nodes = NODES[: len(conditions)]
    kinds = (_draw_run, _draw_run, _draw_lasting_fault, _draw_event, _draw_migration, _draw_migration, _draw_outage)
    steps = tuple(step for draw in random.choices(kinds, k=random.randint(1, 4)) for step in draw(random, nodes))
    loss = _draw_loss(random, nodes) if len(nodes) > 1 and _one_in(3, random) else None
    joins = not _one_in(4, random) if loss else _one_in(3, random)
    return Setting(conditions, foreign, joins, steps, 1 if _one_in(3, random) else 2, loss)


def _one_in(count: int, random: Random) -> bool:
    return random.randrange(count) == 0


def _draw_conditions(random: Random) -> tuple[Condition, ...]:
    """One VM may be in any condition. The others are healthy or absent, because two that are down mean a power cut."""
    conditions = random.choices((Condition.HEALTHY, Condition.ABSENT), (5, 1), k=random.randint(1, len(NODES)))
    if not _one_in(4, random):
        conditions[random.randrange(len(conditions))] = random.choice(list(Condition))
    return tuple(conditions)


def _draw_foreign(random: Random, vmid: int) -> Foreign:
    tags = random.choice(("", "homelab", "web;prod"))
    return Foreign(vmid, random.choice(SIMILAR_NAMES), random.choice(NODES), _one_in(2, random), tags)


def _draw_plain_run(random: Random) -> Run:
    return Run(random.choice(VIAS), is_cron=_one_in(2, random))


def _draw_run(random: Random, nodes: tuple[str, ...]) -> list[Step]:
    plain = _draw_plain_run(random)
    killed = replace(plain, kill_at=random.randint(1, 18), moment=random.choice(list(Moment)))
    faulty = replace(plain, fault=random.choice(sorted(FAULTS)), faulty=random.choice(nodes))
    return [random.choice((plain, killed, faulty))]


def _draw_lasting_fault(random: Random, nodes: tuple[str, ...]) -> list[Step]:
    run = replace(_draw_plain_run(random), fault=random.choice(LASTING), faulty=random.choice(nodes))
    killed = replace(run, kill_at=random.randint(1, 12), moment=random.choice(list(Moment)))
    return [killed, run] if _one_in(2, random) else [run]


def _draw_event(random: Random, nodes: tuple[str, ...]) -> list[Step]:
    events: list[Step] = [
        Reboot(random.choice(NODES), random.choice((30.0, 900.0))),
        Wait(random.choice((60.0, 900.0, 7200.0, 90_000.0))),
        Switch(random.choice(nodes), is_by_person=_one_in(2, random)),
    ]
    return [random.choice(events)]


def _draw_outage(random: Random, nodes: tuple[str, ...]) -> list[Step]:
    after_s = random.choice((1.0, 60.0, 900.0))
    return [Outage(random.choice(OUTAGES), random.choice(nodes), after_s, _draw_plain_run(random))]


def _draw_migration(random: Random, nodes: tuple[str, ...]) -> list[Step]:
    """Return a migration, after which the VM often stops, and often one of the two hosts fails."""
    node = random.choice(nodes)
    target = random.choice([other for other in NODES if other != node])
    steps: list[Step] = [Migrate(node, target, changes_storage=_one_in(2, random))]
    if _one_in(2, random):
        steps.append(Switch(node, is_by_person=_one_in(2, random)))
    if _one_in(2, random):
        steps += _draw_outage(random, (node, target))
    return steps


def _draw_loss(random: Random, nodes: tuple[str, ...]) -> HostLoss:
    return HostLoss(
        random.choice(nodes),
        after_s=random.choice((120.0, 900.0)),
        via=random.choice(("ssh", "auto")),  # the check that the host is off needs SSH
        kill_at=random.randint(1, 6) if _one_in(2, random) else 0,
        moment=random.choice(list(Moment)),
        is_replaced=not _one_in(3, random),
        host_returns=_one_in(3, random),
    )
