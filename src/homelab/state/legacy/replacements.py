"""Resumes a recreation that an earlier version started by removing the VM from k3s in order to delete it."""

from homelab.model import Action, K3sFacts, NodePlan


def resume_recreation(plan: NodePlan, k3s_facts: K3sFacts) -> NodePlan:
    """Return a plan that rebuilds a VM that is down and has left k3s, unless the VM has been restored since.

    Return the plan unchanged for any other VM.
    """
    node = plan.facts
    has_left = k3s_facts.is_known and node.found.config.uuid not in {
        k3s_node.system_uuid for k3s_node in k3s_facts.nodes
    }
    if not (node.is_being_replaced and node.past.role and has_left) or node.power.is_unused or node.guards:
        return plan
    return NodePlan(node, Action.REPLACE, f"{node.reason}; an earlier run had started to rebuild it")
