"""Asks Proxmox which k3s nodes are down, because it knows that before k3s does. Read-only."""

from collections.abc import Sequence
from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed
from homelab.model import K3sFacts, VmFacts


def mark_down_nodes(
    context: Context, cluster: K3sFacts, vms: Sequence[VmFacts], *, counts_unreached: bool = True
) -> K3sFacts:
    """Return the cluster with a Node marked not Ready if its VM or host is down. Raises Failed.

    k3s takes a minute to notice that. `vms` have just been read, and are matched by UUID. Other VMs are matched by name
    in the Proxmox VM list, which is a few seconds old. With `counts_unreached`, a host that only this machine cannot
    reach is taken to be down too.
    """
    down_hosts = {member.name for member in context.pve.members() if not member.is_online}
    if counts_unreached:
        down_hosts |= context.unreached.keys()

    fresh_vmids = {vm.vmid for vm in vms}
    other_rows = [row for row in context.pve.cluster_vms() if not row.is_container and row.vmid not in fresh_vmids]
    down_names = {row.name.lower() for row in other_rows if row.node in down_hosts or not row.is_running}
    down_uuids = {vm.config.uuid for vm in vms if vm.node in down_hosts or not vm.is_running}

    # A running VM may have a stopped copy with the same name or UUID, which does not count.
    running = [vm for vm in vms if vm.is_running and vm.node not in down_hosts]
    down_names -= {vm.config.name.lower() for vm in running}
    down_uuids -= {vm.config.uuid for vm in running}
    down_uuids.discard("")  # a VM without a UUID must not match a Node without one

    nodes = (
        node._replace(is_ready=False) if node.system_uuid in down_uuids or node.name in down_names else node
        for node in cluster.nodes
    )
    return cluster._replace(nodes=tuple(nodes))


def read_server_vms(context: Context, cluster: K3sFacts, known: Sequence[VmFacts]) -> list[VmFacts]:
    """Return the server VMs that can be read now. The Proxmox VM list covers those whose host has just failed."""
    pve = context.pve
    vms = []
    servers = {node.system_uuid: node.name for node in cluster.nodes if node.is_server}
    vmids = {vm.vmid for vm in known if vm.config.uuid in servers}
    for row in pve.cluster_vms():
        if not row.is_container and (row.name.lower() in servers.values() or row.vmid in vmids):
            with suppress(Failed):
                status = pve.vm_status(row.node, row.vmid)
                config = pve.vm_config(row.node, row.vmid)
                vms.append(VmFacts(row.node, row.vmid, status, config))
    return vms
