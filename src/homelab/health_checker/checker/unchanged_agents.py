"""Finds the k3s agents that a run need not read again before and after each repair of another VM. Pure.

Otherwise, a run that restarts many VMs would read each of them twice for every restart. The VM under repair and the
servers are always read again. The list of VMs and the k3s nodes show whether anything has happened to an agent.
"""

from homelab.context.vm_inventory import VmInventory
from homelab.model import Facts, K3sFacts, NodeFacts, Verdict, VmFacts
from homelab.model.settings import Request


def find_unchanged_agents(
    earlier: Facts, request: Request, inventory: VmInventory, cluster: K3sFacts
) -> dict[int, NodeFacts]:
    """Return the earlier facts, by block number, of the agents outside the request that are still healthy or hung."""
    others = (node for node in earlier.nodes if node.vm and not request.includes_vm(node.config.number))
    agents = (node for node in others if cluster.is_k3s_agent(node.found))
    return {
        node.config.number: node
        for node in agents
        if _is_same_in_proxmox(node.found, inventory) and _is_same_in_k3s(node, cluster)
    }


def _is_same_in_proxmox(vm: VmFacts, inventory: VmInventory) -> bool:
    row = inventory.numbered(vm.vmid)
    if row is None or not row.is_running:
        return False
    return (row.node, row.name, row.tags, row.lock) == (vm.node, vm.config.name, vm.config.tags, vm.status.lock)


def _is_same_in_k3s(node: NodeFacts, cluster: K3sFacts) -> bool:
    if node.is_hung:
        return cluster.has_lost(node.found)
    return node.verdict is Verdict.HEALTHY and cluster.has_ready(node.found)
