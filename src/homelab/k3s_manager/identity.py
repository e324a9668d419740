"""Decides whether a VM can stay the same k3s node on a new OS. Read-only."""

from homelab.context import Context
from homelab.errors import or_none
from homelab.guest.access.address import find_known_address
from homelab.guest.access.qemu_agent import is_agent_responding
from homelab.k3s_manager.manager import K3sManager
from homelab.k3s_manager.membership.rejoin import find_damage
from homelab.model import TAG_AGENT, TAG_SERVER, VmFacts
from homelab.model.settings import NodeConfig, Role
from homelab.planning.specification.data_disk import has_restored_data_disk
from homelab.planning.specification.vm_spec import changes_address, static_address


def can_keep_identity(context: Context, k3s: K3sManager, node: NodeConfig, vm: VmFacts) -> bool:
    """Return whether the cluster would accept the VM as the same node on a new OS with its k3s data.

    It joins as a new node if `.env` gives it another role. So does a server whose address changes, because etcd
    would reject it, and one of several servers whose etcd data is stale, damaged or not that of the majority.
    """
    cluster = k3s.last_facts
    tag = cluster.role_tag(vm) or (TAG_AGENT if cluster.has_member(vm) else "")
    current_role = {TAG_SERVER: Role.SERVER, TAG_AGENT: Role.AGENT}.get(tag, node.role)
    if node.role not in (Role.AUTO, current_role):
        return False
    if current_role is not Role.SERVER:
        return True

    has_stale_data = has_restored_data_disk(vm.config) and k3s.observe().is_shared_by(vm)
    has_bad_data = has_stale_data or node.vm_name in k3s.outvoted_servers or _is_damaged(context, k3s, node, vm)
    return not (has_bad_data or _has_new_address(context, k3s, node, vm))


def _is_damaged(context: Context, k3s: K3sManager, node: NodeConfig, vm: VmFacts) -> bool:
    """Return whether the cluster works without this server, whose etcd rejects its data. Return False if unknown."""
    if not (vm.is_running and k3s.last_facts.has_lost(vm) and is_agent_responding(context.pve, vm)):
        return False
    return bool(or_none(lambda: find_damage(k3s.guests.connect(node, vm), context.clock)))


def _has_new_address(context: Context, k3s: K3sManager, node: NodeConfig, vm: VmFacts) -> bool:
    """Return whether a server's address differs, or will differ, from its Node's. Return False if unknown."""
    if changes_address(node, vm.config):  # `.env` may only state the address that k3s has always known
        return static_address(node.ip_config) not in k3s.addresses.last_known(vm, k3s.last_facts)
    address = find_known_address(context.pve, vm.node, vm.vmid, vm.config, is_running=vm.is_running)
    k3s_node = or_none(lambda: k3s.servers.node_of(vm.config.uuid, vm.config.name)) if address else None
    return k3s_node is not None and address not in k3s_node.addresses
