"""Describes the nodes and the cluster at the end of a command that has built them."""

from collections.abc import Sequence

from homelab.k3s_manager.nodes.roles import role_of
from homelab.model import K3sFacts, Outcome, Status
from homelab.model.settings import NodeConfig
from homelab.report.text import count_of


def list_final_states(vms: Sequence[NodeConfig], k3s_facts: K3sFacts) -> list[Outcome]:
    """Return the rows for Conclusion.vms: the role, version and address of each VM that is a Ready k3s node."""
    states = []
    for vm in vms:
        node = k3s_facts.node(vm.vm_name)
        if node and node.is_ready:
            details = ", ".join(filter(None, (role_of(node).value, f"k3s {node.version}", node.ip_address)))
            state = "waiting for a CNI" if node.awaits_cni else "Ready"
            states.append(Outcome(vm.label, Status.OK, f"{vm.vm_name} is {state}: {details}"))
    return states


def describe_cluster(k3s_facts: K3sFacts) -> str:
    """Return Conclusion.detail, such as `3 servers, 1 agent, k3s v1.33.5+k3s1`, or "" if no k3s node is known."""
    roles = [role_of(node).value for node in k3s_facts.nodes]
    counts = [count_of(roles.count(role), role) for role in ("server", "agent") if role in roles]
    versions = " and ".join(sorted({node.version for node in k3s_facts.nodes}))
    return ", ".join((*counts, f"k3s {versions}")) if counts else ""
