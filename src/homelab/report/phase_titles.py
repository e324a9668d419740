"""Names the phase in which a run carries out its plan. Pure."""

from typing import NamedTuple

from homelab.model import Action, NodePlan, Plan
from homelab.report.text import name_or_count

TITLES = {
    Action.CREATE: ("creating {}", "created {}"),
    Action.START: ("starting {}", "started {}"),
    Action.REPLACE: ("rebuilding {}", "rebuilt {}"),
    Action.FINISH: ("settling unfinished work on {}", "settled unfinished work on {}"),
    Action.UNDO: ("rolling back {}", "rolled back {}"),
    Action.MOVE_DATA: ("moving the k3s data of {}", "moved the k3s data of {}"),
    Action.PATCH: ("updating the packages of {}", "updated the packages of {}"),
    Action.KEEP: ("joining {} to the cluster", "joined {} to the cluster"),
}
REPAIR_TITLES = ("repairing {}", "repaired {}")
"""For a rebuild that a successful start may still make unnecessary."""


class PhaseTitle(NamedTuple):
    running: str
    finished: str
    nodes: list[str]


def describe_pass(plan: Plan) -> PhaseTitle | None:
    """Return a title such as `Creating 2 VMs, starting k3s-vm-pve1`, or None if no VM changes or joins."""
    nodes = [node for node in plan.nodes if node.is_write or _joins(node, plan)]
    if not nodes:
        return None

    running = []
    finished = []
    for action, (present, past) in TITLES.items():
        if action is Action.REPLACE and any(node.action is action and node.tries_start_first for node in nodes):
            present, past = REPAIR_TITLES
        if names := [node.config.vm_name for node in nodes if node.action is action]:
            running.append(present.format(name_or_count(names)))
            finished.append(past.format(name_or_count(names)))
    return PhaseTitle(_to_sentence(running), _to_sentence(finished), [node.label for node in nodes])


def _joins(node: NodePlan, plan: Plan) -> bool:
    return node.awaits_k3s and plan.k3s.is_known and not plan.k3s.has_member(node.facts.found)


def _to_sentence(clauses: list[str]) -> str:
    text = ", ".join(clauses)
    return text[0].upper() + text[1:]
