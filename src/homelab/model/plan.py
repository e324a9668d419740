"""What a run will do, and the VMs that it makes."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model.facts import NodeFacts, Verdict
from homelab.model.history import CarriedOver, KnownImage, OldSystem
from homelab.model.k3s import K3sFacts
from homelab.model.proxmox import MEMBER_TAGS
from homelab.model.results import Outcome, without_name
from homelab.model.settings import NodeConfig


class Action(Enum):
    """What happens to a node's VM.

    KEEP: leave it as it is, and have it join k3s if it runs. NOTHING: leave the node alone, k3s too. FINISH: complete a
    VM that an earlier run left unfinished. UNDO: have it boot from the system disk that it had before. MOVE_DATA: bring
    its k3s data to a disk of its own. PATCH: install the updates of its packages, and restart it if they need that.
    """

    KEEP = "keep"
    CREATE = "create"
    START = "start"
    REPLACE = "replace"
    FINISH = "finish"
    UNDO = "undo"
    MOVE_DATA = "move-data"
    PATCH = "patch"
    NOTHING = "nothing"


class Rule(Enum):
    """Why this was decided about a VM that is down or named by --replace. The values stand in the JSON of reports."""

    CHOICE = "rule 1: kept by choice"
    GRACE = "rule 1: the host has just come up"
    POWER_CUT = "rule 2: power cut"
    START = "rule 3: STOPPED_VM=start"
    PARKED = "rule 4: parked"
    UNATTENDED_START = "rule 4: unattended, started first"
    UNATTENDED_REPLACE = "rule 4: unattended, down again within 24 h"
    BY_HAND = "rule 5: by hand"
    HELD = "rule 6: once in 24 h"
    ASKED = "--replace"
    FORCED = "--force-replace"

    @property
    def title(self) -> str:
        """For people, who need no number."""
        return self.value.rpartition(": ")[2]


class Size(NamedTuple):
    """The size of a VM to be created."""

    cores: int
    memory_mib: int
    disk_bytes: int


class NodePlan(NamedTuple):
    """What will be done on one node and why.

    `problem` is reported; with KEEP and NOTHING the run ends with exit code 3, with START it is a warning, since the VM
    runs afterwards. `more` are further reasons why a VM cannot be created. `size`: of a VM to be created, once known.
    `note` is added to the node's line in the report. `labels`, as key=value, are set on its Node. `old_disks` of the VM
    are deleted.
    """

    facts: NodeFacts
    action: Action
    reason: str
    problem: Problem | None = None
    rule: Rule | None = None
    size: Size | None = None
    note: str = ""
    more: tuple[Problem, ...] = ()
    labels: tuple[str, ...] = ()
    old_disks: tuple[OldSystem, ...] = ()
    preview: tuple[Outcome, ...] = ()
    """What a rebuild or undo would and would not preserve. Only a dry run finds that out in advance."""

    @property
    def problems(self) -> tuple[Problem, ...]:
        return (self.problem, *self.more) if self.problem else ()

    @property
    def config(self) -> NodeConfig:
        return self.facts.config

    @property
    def name(self) -> str:
        return self.facts.name

    @property
    def makes_vm(self) -> bool:
        return self.action in (Action.CREATE, Action.REPLACE)

    @property
    def is_write(self) -> bool:
        return self.action not in (Action.KEEP, Action.NOTHING)

    @property
    def resumes_replacement(self) -> bool:
        """Does it finish a replacement that an earlier run began? Recreating a VM that never ran is none."""
        past = self.facts.past
        is_begun = past.rebuild is not None or (past.replacing is not None and not past.replacing.is_unfinished)
        is_begun = is_begun or (past.is_due and self.action is Action.REPLACE)
        return self.is_write and self.rule is None and is_begun

    @property
    def counts_as_replacement(self) -> bool:
        """Does it count towards MAX_REPLACEMENTS? --replace and --force-replace do not."""
        is_by_rule = self.action is Action.REPLACE and self.rule not in (None, Rule.ASKED, Rule.FORCED)
        return is_by_rule or self.resumes_replacement

    @property
    def was_running(self) -> bool:
        """Was the VM already running, and does this run leave it so?"""
        return self.action in (Action.KEEP, Action.FINISH) and self.facts.vm is not None and self.facts.vm.is_running

    @property
    def unknown_membership(self) -> str:
        """What to report while k3s cannot be asked. A running VM with a member's tag is probably a member still."""
        is_marked = self.facts.vm is not None and bool(MEMBER_TAGS & self.facts.vm.config.tags)
        return f"{self.config.vm_name} {'cannot be checked' if self.was_running and is_marked else 'is not joined'}"

    @property
    def ends_running(self) -> bool:
        """Will the VM be running at the end of the run?"""
        return self.is_write or (self.action is Action.KEEP and not self.facts.is_down)

    def dropped(self, problem: Problem, *more: Problem) -> NodePlan:
        """The plan if no VM can be created: the old one is started unless it is kept off, and kept if it runs."""
        action = Action.NOTHING
        reason = "; ".join(without_name(str(one), self.name) for one in (problem, *more))
        stays_off = self.facts.is_kept_off or self.facts.has_stale_etcd_data
        if self.action is Action.REPLACE and self.facts.is_down and not stays_off:
            action = Action.START
            reason = f"not replaced, since {reason}"
        elif self.facts.vm and self.facts.vm.is_running:
            action = Action.KEEP
        return self._replace(action=action, reason=reason, problem=problem, more=more)


class Plan(NamedTuple):
    """The plan of a run, in the order of n.

    `others` are the nodes that --node leaves out. `is_k3s_started`: k3s cannot be asked, but a server of it is started.
    """

    nodes: tuple[NodePlan, ...]
    k3s: K3sFacts
    warnings: tuple[str, ...] = ()
    others: tuple[NodeFacts, ...] = ()
    is_k3s_started: bool = False

    @property
    def untouched(self) -> tuple[NodeFacts, ...]:
        """The nodes on which nothing is done."""
        return (*self.others, *(node.facts for node in self.nodes if node.action is Action.NOTHING))

    def followed_by(self, later: Plan) -> Plan:
        """For the report of a run that plans more than once: of each node, the last plan counts."""
        nodes = {node.name: node for node in (*self.nodes, *later.nodes)}
        ordered = sorted(nodes.values(), key=lambda node: node.config.number)
        return later._replace(nodes=tuple(ordered), others=tuple(one for one in later.others if one.name not in nodes))

    @property
    def writes(self) -> bool:
        """Does the run change anything?

        Joining k3s counts, although it may write nothing to Proxmox: two runs must not install k3s in one VM at once.
        """
        return any(node.is_write or node.old_disks or self._joins(node) for node in self.nodes)

    def _joins(self, node: NodePlan) -> bool:
        return node.facts.verdict is Verdict.JOINING and node.ends_running and self.k3s.is_known


class ImageOnNode(NamedTuple):
    """The verified cloud image as one node can use it.

    `source` is what import-from takes: a storage volume of content `import`, or an absolute path on the node,
    which only root over SSH may use (`needs_root`). `disk_bytes` is the virtual disk size; 0 if unknown.
    `known` goes into the VM's notes.
    """

    source: str
    needs_root: bool
    disk_bytes: int = 0
    known: KnownImage | None = None


class VmSpec(NamedTuple):
    """A VM to be created. `vmid` is 0 if one has yet to be chosen.

    `disk_bytes` is the size of the system disk, `data_gib` that of the data disk, 0 if it gets none.
    """

    name: str
    node: str
    vmid: int
    cores: int
    memory_mib: int
    cpu_type: str
    bridges: tuple[str, ...]
    disk_storage: str
    disk_bytes: int
    ip_config: str
    carried: CarriedOver | None = None
    data_gib: int = 0
