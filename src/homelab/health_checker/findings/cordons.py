"""Finds out whether cordons keep every new pod from starting. Pure."""

from collections.abc import Sequence

from homelab.errors import Problem, run_hint
from homelab.model import Plan, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.unfinished import UnfinishedWork
from homelab.runtime.durations import format_rough_duration

CORDONED_S = 900


def find_cordoned_cluster(plan: Plan, unfinished: Sequence[UnfinishedWork], now: float) -> list[HealthFinding]:
    """Return a finding if every node has been cordoned for a while, unless `stop` or work in progress explains it."""
    nodes = plan.k3s.nodes
    cordon_times = [node.cordoned_since for node in nodes if node.cordoned_since is not None]
    if not nodes or len(cordon_times) < len(nodes) or now - max(cordon_times) < CORDONED_S:
        return []

    is_stopped = any(node.is_stopped_on_purpose for node in nodes)
    is_at_work = any(
        facts.downtime or facts.past.unfinished_rebuild or facts.past.has_cordoned for facts in plan.all_facts
    )
    is_at_work = is_at_work or any(node.has_marked_cordon for node in nodes)
    if is_stopped or is_at_work or unfinished:
        return []

    subject = "the only node" if len(nodes) == 1 else "every node"
    problem = Problem(
        "no new pod can be scheduled",
        f"{subject} has been cordoned for {format_rough_duration(now - max(cordon_times))}",
        run_hint("If the work is done, run:", f"kubectl uncordon {' '.join(node.name for node in nodes)}"),
    )
    return [HealthFinding(HealthKind.NOTHING_SCHEDULABLE, "cluster", Severity.WARNING, problem)]
