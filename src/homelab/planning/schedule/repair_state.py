"""Says whether the upkeep of a scheduled run has to wait for a repair. Pure."""

from homelab.model import DAY_S, OutcomeKind, Plan, RunResult, Status

REPAIR_S = DAY_S
"""A node that has been down for longer is a lasting problem, and no longer a repair that is under way."""


def is_repair_under_way(result: RunResult, plan: Plan, now: float) -> bool:
    """Return whether this run has worked on a VM, or a later one may soon do so."""
    for outcome in result.outcomes:
        if outcome.status is Status.CHANGED and outcome.kind is not OutcomeKind.AUTOMATIC_CHANGE:
            return True

    # A VM on a host that is off has no `vm`. Nothing repairs it, and its owner may switch that host off every night.
    failing = (plan.k3s.node_of(facts.vm) for facts in plan.all_facts if facts.vm and result.has_failed(facts.label))
    return any(node and not node.is_ready and now - (node.not_ready_since or 0) < REPAIR_S for node in failing)
