"""Builds the specification of a new or rebuilt VM from its plan and its host. Read-only."""

from homelab import network_validator
from homelab.clients.proxmox.client import Proxmox
from homelab.errors import or_none
from homelab.model import NodePlan, VmSize, VmSpec
from homelab.model.settings import NodeConfig
from homelab.planning.specification import data_disk, name_servers, values, vm_spec


def build_spec(pve: Proxmox, node: NodePlan, size: VmSize) -> VmSpec:
    """Return the specification of the VM to create on this node. Raises Failed."""
    node_config = _with_name_servers(pve, network_validator.resolve_vlans(pve, node.config))
    facts = node.facts
    existing_vm = None if facts.is_incomplete else facts.vm
    sizes = data_disk.split_disk_size(size.disk_bytes)

    return VmSpec(
        name=node_config.vm_name,
        node=node.pve_host,
        vmid=vm_spec.choose_vmid(pve.cluster_vms, node),
        cores=size.cores,
        memory_mib=size.memory_mib,
        cpu_type=node_config.cpu_type,
        bridges=node_config.bridges,
        disk_storage=node_config.disk_storage,
        disk_bytes=data_disk.os_disk_bytes(existing_vm.config, size.disk_bytes) if existing_vm else sizes.system_bytes,
        ip_config=node_config.ip_config,
        carried=vm_spec.find_preserved_settings(node),
        data_gib=0 if existing_vm else sizes.data_gib,
        options=node_config.options,
        nameserver=node_config.nameserver,
        edits=values.find_edits(node_config, existing_vm.config, size) if existing_vm else {},
    )


def _with_name_servers(pve: Proxmox, node: NodeConfig) -> NodeConfig:
    """Give the VM the DNS servers that its host has now, so that it does not inherit other ones at a later start."""
    if not name_servers.inherits_servers(node.ip_config, node.nameserver):
        return node
    servers = name_servers.list_reachable(or_none(lambda: pve.name_servers(node.pve_host)) or ())
    return node._replace(nameserver=" ".join(servers) or None)
