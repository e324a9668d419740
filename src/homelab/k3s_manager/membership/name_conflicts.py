"""Decides whether a new VM may take the name of an existing Node. Only Nodes of deleted local VMs qualify."""

from __future__ import annotations

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.queries import OfflineVms, identify_vm
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, Problem
from homelab.model import RENAME_CURE, K3sFacts, K3sNode, NodeFacts, NodePlan
from homelab.runtime.invocation import command
from homelab.state.journal import was_recreated
from homelab.state.trust_store import GuestKeyStore


def find_name_conflict(context: Context, plan: NodePlan, k3s: K3sFacts) -> Problem | None:
    """Return why a new VM could not join under its name, or None if it could.

    The plan already handles a Ready Node with that name. The Node of a VM that was just deleted soon stops being Ready.
    """
    node = k3s.node(plan.config.vm_name)
    old = plan.facts.vm
    replacing = plan.facts.past.replacing
    if node is None or node.is_ready:
        return None
    previous_uuids = {old.config.uuid if old else "", replacing.uuid if replacing else ""}
    if node.system_uuid and node.system_uuid in previous_uuids:
        return None
    try:
        check_name(context, plan.facts, node)
    except HomelabError as error:
        return error.problem
    return None


def check_name(context: Context, facts: NodeFacts, node: K3sNode) -> None:
    """Raise NodeFailed unless this Node, which has the VM's name and another UUID, may be removed for the VM."""
    name = node.name
    vm = facts.vm
    uuid = node.system_uuid
    if node.is_ready:
        raise NodeFailed(
            f"another machine is already a Ready Node named {name}",
            f"its system UUID is {uuid}, the VM's is {vm.config.uuid if vm else 'not known yet'}",
            f"kubectl get node {name} -o wide shows where it is; {RENAME_CURE}",
        )
    _check_no_vm_has_uuid(context.pve, node)
    if not _was_local_vm(context, uuid):
        rename = f", and on {vm.node}: qm set {vm.vmid} --name NAME" if vm else ""
        raise NodeFailed(
            f"the name {name} is taken in k3s by another machine, which is off",
            f"its system UUID {uuid} is that of no VM that this Proxmox has, or is known to have had",
            f"set {facts.config.key('VM_NAME')} to a name that no other machine has{rename}; only if that machine is "
            f"gone for good: kubectl delete node {name}; then run again",
        )


def _was_local_vm(context: Context, uuid: str) -> bool:
    """Check whether a run on this machine has seen a VM with this system UUID in this Proxmox cluster."""
    return uuid != "" and (GuestKeyStore(context.folder).has_seen(uuid) or was_recreated(context.journal, uuid))


def _check_no_vm_has_uuid(pve: Proxmox, node: K3sNode) -> None:
    """Raise NodeFailed if a VM in Proxmox has this Node's UUID, or if the token cannot see all VMs."""
    if not pve.sees_all_vms():
        raise NodeFailed(
            f"the Node {node.name} of another machine is not Ready, and cannot be removed",
            "the token may not see all VMs, so its machine may be one of them",
            "give the token VM.Audit on /vms",
        )
    offline: OfflineVms = {}
    for row in pve.cluster_vms():
        if row.is_container:
            continue
        identity = identify_vm(pve, row, offline)
        if identity is None and any(current.vmid == row.vmid for current in pve.cluster_vms()):
            raise NodeFailed(f"VM {row.vmid} cannot be checked", f"it is being moved away from {row.node}", "run again")
        if identity and identity.uuid == node.system_uuid:
            raise NodeFailed(
                f"the Node {node.name} is that of another VM, which is still there",
                f"VM {row.vmid} on {row.node} has its system UUID {node.system_uuid}",
                f"start that VM, and {RENAME_CURE}; only if nobody needs it any more: "
                + command(f"delete-vm {row.node} {row.vmid}"),
            )
