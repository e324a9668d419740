"""Goes on with a replacement that an earlier version began: it took the VM out of k3s, in order to delete it."""

from __future__ import annotations

from homelab.model import Action, K3sFacts, NodePlan


def resumed(planned: NodePlan, k3s: K3sFacts) -> NodePlan:
    """A VM that is down and has left k3s gets a new system instead of a start, unless it was restored since."""
    node = planned.facts
    has_left = k3s.is_known and node.found.config.uuid not in {one.system_uuid for one in k3s.nodes}
    if not (node.is_being_replaced and node.past.role and has_left) or node.power.is_unused or node.guards:
        return planned
    return NodePlan(node, Action.REPLACE, f"{node.reason}; an earlier run had begun to replace it")
