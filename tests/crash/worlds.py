"""Random clusters, what is in them, and what happens there: as plain data, from hypothesis."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum

from hypothesis import strategies as st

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
    """How a configured node's VM is found."""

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
    IO_ERROR = "with an I/O error"


MAY_BE_DELETED = frozenset(
    {Condition.CRASHED, Condition.STOPPED, Condition.PAUSED, Condition.UNFINISHED, Condition.UNTAGGED}
)
"""Conditions in which a run may ever delete the VM; also those that get into one of these later."""
CHANGES_LATER = frozenset({Condition.HEALTHY, Condition.ABSENT}) | MAY_BE_DELETED


@dataclass(frozen=True, slots=True)
class Foreign:
    """A VM that is none of ours."""

    vmid: int
    name: str
    node: str
    is_running: bool
    tags: str


@dataclass(frozen=True, slots=True)
class Run:
    """A run of the tool; killed at its `kill_at`th write if that is not 0, with a fault if that is not empty.

    A fault of one node is that of `faulty`; one that keeps VMs from starting rather that of a node whose VM is down.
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
    """The VM of a node goes off: by a person's hand, or nobody's."""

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


Step = Run | Reboot | Wait | Switch | Migrate | Outage


@dataclass(frozen=True, slots=True)
class Setting:
    """A cluster of four nodes, of which the first `len(conditions)` are configured, and what happens in it.

    `disks`: so many has each VM that is there at the beginning.
    """

    conditions: tuple[Condition, ...]
    foreign: tuple[Foreign, ...]
    joins: bool
    steps: tuple[Step, ...]
    disks: int

    @property
    def nodes(self) -> tuple[str, ...]:
        """The configured nodes."""
        return NODES[: len(self.conditions)]

    @property
    def condition(self) -> Mapping[str, Condition]:
        """By node."""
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
"""Faults that are there for some time: a run that is killed meanwhile is done again with the same fault."""

_vias = st.sampled_from(("api", "ssh", "auto"))
_nodes = st.sampled_from(NODES)
_plain_runs = st.builds(Run, _vias, st.booleans())
_killed_runs = st.builds(Run, _vias, st.booleans(), st.integers(1, 18), st.sampled_from(Moment))
_faulty_runs = st.builds(
    Run, _vias, st.booleans(), st.just(0), st.just(Moment.BEFORE), st.sampled_from(sorted(FAULTS)), _nodes
)
_runs = st.one_of(_killed_runs, _faulty_runs, _plain_runs).map(lambda run: (run,))
_lasting = st.builds(
    Run, _vias, st.booleans(), st.integers(0, 12), st.sampled_from(Moment), st.sampled_from(LASTING), _nodes
).map(lambda run: (run, replace(run, kill_at=0)) if run.kill_at else (run,))
_events = st.one_of(
    st.builds(Reboot, _nodes, st.sampled_from((30.0, 900.0))),
    st.builds(Wait, st.sampled_from((60.0, 900.0, 7200.0, 90_000.0))),
    st.builds(Switch, _nodes, st.booleans()),
).map(lambda event: (event,))
_outages = st.builds(Outage, st.sampled_from(OUTAGES), _nodes, st.sampled_from((1.0, 60.0, 900.0)), _plain_runs)


@st.composite
def _migrations(draw: st.DrawFn) -> tuple[Step, ...]:
    """Return a migration, after which the VM often stops, and often one of the two hosts fails."""
    node, target, *_ = draw(st.permutations(NODES))
    steps: list[Step] = [Migrate(node, target, changes_storage=draw(st.booleans()))]
    if draw(st.booleans()):
        steps.append(Switch(node, is_by_person=draw(st.booleans())))
    if draw(st.booleans()):
        steps.append(replace(draw(_outages), node=draw(st.sampled_from((node, target)))))
    return tuple(steps)


_steps = st.lists(
    st.one_of(_runs, _runs, _lasting, _events, _migrations(), st.tuples(_outages)), min_size=1, max_size=4
).map(lambda parts: tuple(step for part in parts for step in part))
_calm = st.sampled_from((Condition.HEALTHY, Condition.HEALTHY, Condition.HEALTHY, Condition.ABSENT))
_conditions = st.tuples(st.lists(_calm, max_size=3), st.sampled_from(Condition), st.lists(_calm, max_size=3)).map(
    lambda parts: (*parts[0], parts[1], *parts[2])[:4]
)
"""One VM is in any condition, the others mostly well: with two down it would be a power cut."""
_foreign = st.lists(
    st.builds(
        Foreign,
        st.sampled_from(FOREIGN_VMIDS),
        st.sampled_from(SIMILAR_NAMES),
        _nodes,
        st.booleans(),
        st.sampled_from(("", "homelab", "web;prod")),
    ),
    max_size=2,
    unique_by=lambda one: one.vmid,
).map(tuple)


def settings_of_worlds() -> st.SearchStrategy[Setting]:
    """One in three worlds has a k3s cluster that VMs are to join, and one in three has VMs of earlier versions."""
    joins, disks = st.sampled_from((True, False, False)), st.sampled_from((2, 2, 1))
    return st.builds(Setting, _conditions, _foreign, joins, _steps, disks)
