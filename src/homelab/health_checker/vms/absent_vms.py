"""Checks that a VM which Proxmox does not list is really absent, before a run creates it."""

from contextlib import suppress

from homelab.clients.proxmox.errors import classify_error
from homelab.context import Context
from homelab.context.vm_inventory import VmInventory
from homelab.errors import Failed, NotThere
from homelab.health_checker.vms.vm_lookup import (
    is_from_homelab,
    is_parked,
    may_be_renamed_vm,
    misspelled_node_problem,
    unassigned_vms,
    unknown_node,
    wrong_name_problem,
)
from homelab.model import K3sFacts, NodeFacts, Verdict, VmFacts


def confirm_absence(context: Context, node: NodeFacts, cluster: K3sFacts, inventory: VmInventory) -> NodeFacts:
    """Confirm that the VM is absent, unless it exists under another name or `.env` misnames the node."""
    try:
        unlisted = _list_unlisted_vms(context, node, cluster, inventory)
    except Failed as error:
        return node._replace(
            verdict=Verdict.UNKNOWN, reason=str(error), cure=error.cure, error_kind=classify_error(error)
        )

    if renamed := next((vm for vm in unlisted if may_be_renamed_vm(node, vm, cluster)), None):
        problem = wrong_name_problem(node.config, renamed, cluster)
        return node._replace(verdict=Verdict.UNKNOWN, reason=str(problem), cure=problem.cure, vm=renamed)

    is_new = node.past.replacing is None and cluster.node(node.config.vm_name) is None
    if is_new and (misspelled := misspelled_node_problem(node.config)):
        return unknown_node(node.config, misspelled)

    remarks = (f"{vm.title} is not in .env and is left alone" for vm in unlisted)
    return node._replace(reason="; ".join((node.reason, *remarks)))


def _list_unlisted_vms(context: Context, node: NodeFacts, cluster: K3sFacts, inventory: VmInventory) -> list[VmFacts]:
    """Return the host's VMs that `.env` does not name, if they are k3s nodes, or homelab's own and not parked."""
    unlisted = []
    for row in unassigned_vms(node.pve_host, context.config, inventory):
        with suppress(NotThere):
            config = context.pve.vm_config(row.node, row.vmid)
            is_joined = any(member.system_uuid == config.uuid != "" for member in cluster.nodes)
            if is_joined or is_from_homelab(config):
                vm = VmFacts(row.node, row.vmid, context.pve.vm_status(row.node, row.vmid), config, row.pool)
                if is_joined or not is_parked(vm):
                    unlisted.append(vm)
    return unlisted
