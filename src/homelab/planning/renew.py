"""Decides which VMs get a fresh system, which only updates, and in what order. Pure functions."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model import DAY_S, TAG_KEEP, Action, K3sFacts, KnownImage, NodeFacts, NodePlan, Verdict
from homelab.planning.guards import combined
from homelab.runtime.invocation import command
from homelab.state import vm_notes


class Work(Enum):
    """What a VM gets. FRESH: a new system disk from the newest image. UPDATES: those of its packages."""

    FRESH = "a fresh Ubuntu"
    UPDATES = "updates of its packages"
    NOTHING = "nothing"


class Step(NamedTuple):
    """What renewal does with the VM of one node.

    `node` is what `--replace` would do with it. `why` and `cure` say why it gets no fresh system, or what that will
    lack, and what to do about it.
    """

    node: NodePlan
    work: Work
    why: str = ""
    cure: str = ""
    is_named: bool = False

    @property
    def name(self) -> str:
        return self.node.config.vm_name

    @property
    def is_begun(self) -> bool:
        """Had an earlier run begun to give it another system?"""
        return self.node.action is Action.FINISH and self.node.facts.past.rebuild is not None

    @property
    def moves_data(self) -> bool:
        """Does its k3s data get a disk of its own first?"""
        return self.work is Work.FRESH and self.node.facts.moves_data

    @property
    def description(self) -> str:
        """For the list of what is going to be done."""
        first = "a disk of its own for its k3s data, then " if self.moves_data else ""
        first = "the rest of what an earlier run had begun: " if self.is_begun else first
        why = f": {self.why}" if self.why else ""
        cure = f" ({self.cure})" if self.cure else ""
        return f"{self.name}: {first}{self.work.value}{why}{cure}"


def step_for(node: NodePlan, newest: KnownImage | None, *, is_named: bool) -> Step:
    """What to do with a VM, as far as Proxmox and the cluster tell; `newest` is None if that image is not known."""
    step = Step(node, Work.NOTHING, is_named=is_named)
    if step.is_begun:
        return step._replace(work=Work.FRESH)
    if obstacle := _not_now(node, is_named=is_named):
        return step._replace(why=obstacle[0], cure=obstacle[1])
    absolute = tuple(guard for guard in node.facts.guards if guard.is_absolute)
    if absolute:
        why, cure = combined(absolute)
        return step._replace(why=why, cure=cure)
    record = vm_notes.read(node.facts.found.config)
    made_from = node.facts.past.image
    by_name = f"to give it one: {command(f'renew {node.config.vm_name}')}"
    if newest and not is_named:
        if made_from and newest.sha256.startswith(made_from.sha256):
            return step._replace(why="it has the newest image")
        if record.refuses(newest):
            return step._replace(why="a system from the newest image has failed, or was taken back", cure=by_name)
    if newest is None and not is_named:
        why = "with IMAGE_UNVERIFIED nobody can tell whether there is a newer image"
        return step._replace(work=Work.UPDATES, why=why, cure=by_name)
    # what the new system of a VM with one disk lacks is told once the size of its data is known
    if node.action is Action.REPLACE or (node.facts.moves_data and not node.facts.guards):
        return step._replace(work=Work.FRESH)
    why, cure = (node.problem.why, node.problem.cure) if node.problem else (node.reason, "")
    return without_fresh_system(step, why, cure)


def without_fresh_system(step: Step, why: str, cure: str) -> Step:
    """Updates instead, unless the VM was named."""
    return step._replace(work=Work.NOTHING if step.is_named else Work.UPDATES, why=why, cure=cure)


def plan_updates(node: NodeFacts) -> NodePlan:
    """Update the packages of a VM, if it still runs."""
    planned = NodePlan(node, Action.PATCH, "its packages are updated")
    if node.vm and node.vm.is_running and node.is_changeable and node.verdict is not Verdict.UNFINISHED:
        return planned
    return planned.dropped(Problem(f"{node.vm_title} is not updated", node.reason, node.cure or command()))


def _not_now(node: NodePlan, *, is_named: bool) -> tuple[str, str] | None:
    """Why nothing is done with the VM, whatever system it has, and the cure; None if something may be."""
    facts = node.facts
    if facts.verdict is not Verdict.HEALTHY:
        return facts.reason, facts.cure or command(f"--node {node.name}")
    if not facts.is_changeable:
        return facts.reason, facts.cure
    if not is_named and not facts.found.is_ours:
        return "homelab has not made it", ""
    if not is_named and TAG_KEEP in facts.found.config.tags:
        return f"it has the tag {TAG_KEEP}", ""
    return None


def with_customizations(step: Step, description: str) -> Step:
    """Return the step for a VM whose OS the user has customized: it gets updates in place of a rebuild."""
    cure = f"to rebuild it anyway: {command(f'renew {step.name}')}"
    return step._replace(work=Work.UPDATES, why=f"a rebuild would not keep {description}", cure=cure)


def in_order(steps: Sequence[Step], k3s: K3sFacts) -> list[Step]:
    """Agents before servers, the oldest system first, and the server last that answers this machine.

    What an earlier run had begun comes before all others.
    """
    answering = k3s.answering_node

    def turn(step: Step) -> tuple[bool, bool, bool, float]:
        vm = step.node.facts.vm
        member = next((node for node in k3s.nodes if vm and node.system_uuid == vm.config.uuid), None)
        is_server = bool(member and member.is_server)
        is_answering = member is not None and member == answering
        return not step.is_begun, is_server, is_answering, system_of(step.node) or 0.0

    return sorted(steps, key=turn)


def system_of(node: NodePlan) -> float | None:
    """From when the VM's system is, in Unix time: the publication of its image or the last updates. None if unknown."""
    if node.facts.vm is None:
        return None
    image = node.facts.past.image
    config = node.facts.vm.config
    made_at = (image.published_at if image else None) or config.created_at or None
    updated_at = vm_notes.read(config).updated_at
    return max(filter(None, (made_at, updated_at)), default=None)


def is_due(node: NodePlan, now: float, after_days: int) -> bool:
    """Is the VM's system older than that? One of unknown age is."""
    since = system_of(node)
    return since is None or now - since > after_days * DAY_S
