"""Brings what Proxmox stores about a VM up to date, once a pass has found it to be a Ready node."""

from homelab.context import Context
from homelab.errors import RETRY_CURE, HomelabError, run_hint
from homelab.k3s_manager.manager import K3sManager
from homelab.k3s_manager.nodes import vm_tags
from homelab.k3s_manager.nodes.node_sync import dhcp_reservation_advice
from homelab.model import MEMBER_TAGS, TAG_AGENT, TAG_SERVER, NodePlan, Outcome, OutcomeKind, Status, VmFacts
from homelab.planning.specification.data_disk import find_data_drive, has_restored_data_disk, is_use_recorded
from homelab.runtime.invocation import command
from homelab.state.journal import find_bootstrap_uuid


def accept_restored(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """Stop treating a VM as restored from a Proxmox backup or snapshot, unless its etcd data is stale.

    Return an outcome only if the VM is one of several servers.
    """
    if not has_restored_data_disk(vm.config) or plan.facts.has_stale_etcd_data or vm.status.lock:
        return ()
    k3s.data_disks.accept_restored(vm)

    cluster = k3s.last_facts
    if not cluster.is_shared_by(vm):
        return ()
    what = f"{plan.config.vm_name} was restored in Proxmox, and has the same etcd data as the other servers"
    vm_names = {block.vm_name for block in context.config.nodes}
    agents = [node.name for node in cluster.nodes if not node.is_server and node.name in vm_names]
    cure = run_hint("The agents may remember a later state. To restart them, run:", command("restart", *agents))
    return (Outcome(plan.label, Status.CHANGED, what, cure=cure if agents else "", is_advice=True),)


def record_new(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """Write the cluster and role to the VM's notes and tags, which outlive its Node, and mark the VM finished.

    Return an outcome for an error, or for the new address of a server, which the user has to keep fixed.
    """
    k3s.joining.join_configs.delete_agent_token(plan.config.vm_name)
    try:
        node = k3s.servers.node(vm.config.name.lower())
        installed_role = k3s.joining.installed_roles.get(vm.config.uuid)
        role_tag = vm_tags.ROLE_TAGS[installed_role] if installed_role else vm_tags.role_tag(node)
        if node and node.is_server:
            k3s.guests.trust_by_address(vm, node.addresses)
        vm_tags.record_membership(context.pve, vm, role_tag, k3s.servers.ca_hash)
    except HomelabError as error:
        what = f"VM {vm.config.name} has joined, but could not be tagged with its role"
        return (Outcome(plan.label, Status.FAILED, what, str(error), error.cure or RETRY_CURE),)

    if not (node and node.is_server) or node.ip_address in k3s.addresses.remembered(node):
        return ()
    if find_bootstrap_uuid(context.journal):  # create-cluster lists all addresses at its end
        return ()
    advice = dhcp_reservation_advice(plan.config, vm.config, node.ip_address)
    return (Outcome(plan.label, Status.OK, advice),) if advice else ()


def repair(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """Add the records that an existing member lacks, and return an outcome if its tag was wrong."""
    if find_data_drive(vm.config) and not is_use_recorded(vm.config) and not vm.status.lock:
        k3s.data_disks.repair_use_record(plan, vm)
    if plan.facts.is_adopted and not find_data_drive(vm.config):  # even its notes stay as they are
        return ()

    is_server = k3s.last_facts.knows_as_server(vm)
    if vm.is_ours and not (is_server or MEMBER_TAGS & vm.config.tags):  # a run was killed during the join
        k3s.joining.join_configs.delete_agent_token(plan.config.vm_name)

    if not vm_tags.repair_membership_record(context, k3s.servers, vm, is_server=is_server):
        return ()  # no tag was corrected
    what = f"{plan.config.vm_name} is a k3s server, so its tag was changed from {TAG_AGENT} to {TAG_SERVER}"
    return (Outcome(plan.label, Status.CHANGED, what, kind=OutcomeKind.AUTOMATIC_CHANGE),)
