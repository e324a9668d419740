"""Decides whether a new VM may take the name of an existing Node. Only Nodes of deleted local VMs qualify."""

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.vm_identity import OfflineVms, identify_vm
from homelab.context import Context
from homelab.errors import Failed, NodeFailed, Problem, join_hints, run_hint
from homelab.model import K3sFacts, K3sNode, NodeFacts, NodePlan, VmFacts
from homelab.model.k3s import rename_cure
from homelab.runtime.invocation import command
from homelab.state.journal import was_recreated
from homelab.state.trust_store import GuestKeyStore


def find_name_conflict(context: Context, plan: NodePlan, k3s_facts: K3sFacts) -> Problem | None:
    """Return why a new VM could not join under its name, or None if it could.

    The plan already handles a Ready Node with that name. The Node of a VM that was just deleted soon stops being Ready.
    """
    node = k3s_facts.node(plan.config.vm_name)
    old_vm = plan.facts.vm
    replacing = plan.facts.past.replacing
    if node is None or node.is_ready or plan.facts.is_unread:
        return None

    # The Node of the VM that the new one replaces is no conflict.
    previous_uuids = {old_vm.config.uuid if old_vm else "", replacing.uuid if replacing else ""}
    if node.system_uuid and node.system_uuid in previous_uuids:
        return None
    try:
        check_name(context, plan.facts, node)
    except Failed as error:
        return error.problem
    return None


def check_name(context: Context, facts: NodeFacts, node: K3sNode) -> None:
    """Raise NodeFailed unless this Node, which has the VM's name and another UUID, may be removed for the VM."""
    name = node.name
    vm = facts.vm
    uuid = node.system_uuid
    if node.is_ready:
        raise NodeFailed(
            f"another machine is already a Ready k3s node named {name}",
            f"its system UUID is {uuid}, but the UUID of the VM is {vm.config.uuid if vm else 'not known yet'}",
            join_hints(
                run_hint("To see which machine it is, run:", f"kubectl get node {name} -o wide"), rename_cure(vm)
            ),
        )

    _check_no_vm_has_uuid(context.pve, node, vm)
    if not was_local_vm(context, uuid):
        rename = run_hint(f"Then rename the VM. On {vm.node}, run:", f"qm set {vm.vmid} --name NAME") if vm else ""
        raise NodeFailed(
            f"the k3s node name {name} is taken by another machine, which is down",
            f"its system UUID {uuid} does not match any current or known former VM in this Proxmox cluster",
            join_hints(
                f"Set {facts.config.key('VM_NAME')} to a name that no other machine uses.",
                rename,
                run_hint(
                    "Only if that machine is permanently gone, remove its node and run again:",
                    f"kubectl delete node {name}",
                ),
            ),
        )


def was_local_vm(context: Context, uuid: str) -> bool:
    """Check whether a run on this machine has seen a VM with this system UUID in this Proxmox cluster."""
    return uuid != "" and (GuestKeyStore(context.state_dir).has_seen(uuid) or was_recreated(context.journal, uuid))


def _check_no_vm_has_uuid(pve: Proxmox, node: K3sNode, vm: VmFacts | None) -> None:
    """Raise NodeFailed if a VM in Proxmox has this Node's UUID, or if the token cannot see all VMs."""
    if not pve.sees_all_vms():
        raise NodeFailed(
            f"cannot remove k3s node {node.name}, which belongs to another machine and is not Ready",
            "the API token cannot see all VMs, so that machine may be a VM that still exists",
            "Give the API token the VM.Audit privilege on /vms.",
        )

    offline: OfflineVms = {}
    for row in pve.cluster_vms():
        if row.is_container or row.is_abandoned:
            continue
        identity = identify_vm(pve, row, offline)
        # A VM that was not found where it was listed has either been deleted or is being migrated.
        if identity is None and any(current.vmid == row.vmid for current in pve.cluster_vms()):
            raise NodeFailed(
                f"cannot check VM {row.vmid}",
                f"it is being migrated from {row.node}",
                "Run again when the migration has finished.",
            )
        if identity and identity.uuid == node.system_uuid:
            raise NodeFailed(
                f"k3s node {node.name} belongs to another VM that still exists",
                f"VM {row.vmid} on {row.node} has the same system UUID ({node.system_uuid})",
                join_hints(
                    "Start that VM.",
                    rename_cure(vm),
                    run_hint(
                        "Only if that VM is no longer needed, delete it:", command("delete-vm", row.node, str(row.vmid))
                    ),
                ),
            )
