"""Finds the host that a VM has left, and whether its disks have stayed there. Read-only.

Proxmox HA moves only a VM's configuration, even if the VM has local disks.
"""

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import is_storage_of_other_hosts
from homelab.context import Context
from homelab.errors import Failed, join_hints, or_none, run_hint
from homelab.model import K3sFacts, NodeFacts, Obstacle, Verdict, VmFacts
from homelab.model.settings import ZONE_LABEL
from homelab.planning.servers import replicas
from homelab.planning.specification.data_disk import find_data_drive, has_restored_data_disk
from homelab.runtime.invocation import command
from homelab.state.records.server_hosts import find_last_host


def find_former_host(context: Context, node: NodeFacts, cluster: K3sFacts) -> str:
    """Return the host on which runs last saw the VM, or "" if that is unknown or its present host."""
    has_fixed_zone = node.is_adopted or ZONE_LABEL in dict(node.config.labels)  # such a zone does not follow the VM
    hosts = [member.name for member in context.cluster.members] if context.cluster and not has_fixed_zone else []
    return replicas.find_former_host(node.found, find_last_host(context.journal, node.found), cluster, hosts)


def hold_if_disks_stayed(context: Context, node: NodeFacts, cluster: K3sFacts) -> NodeFacts | None:
    """Return the facts of a VM that has moved without its disks, with the steps to move it back, or else None."""
    vm = node.vm
    if vm is None or vm.status.status != "stopped" or vm.status.lock:
        return None
    if context.config.request.for_vm(node.config.number).force:  # the owner gives the disks up
        return None

    last_seen = find_former_host(context, node, cluster)
    former = last_seen or node.config.home
    if former == vm.node or not or_none(lambda: lacks_disks(context.pve, vm, vm.node)):
        return None
    is_offline = context.is_offline(former)
    if is_offline and not (last_seen or vm.status.is_ha_managed):  # it may have been migrated long ago
        return None
    if not is_offline and or_none(lambda: lacks_disks(context.pve, vm, former)):  # they are lost
        return None

    reason = f"it was moved from {former} to {vm.node} without its disks"
    cure = _describe_way_back(vm, node.config.vm_name, former, is_offline=is_offline)
    obstacle = Obstacle.DISKS_ELSEWHERE
    node = node._replace(is_changeable=False, lost_disks=None)
    return node._replace(verdict=Verdict.UNKNOWN, reason=reason, cure=cure, obstacle=obstacle)


def _describe_way_back(vm: VmFacts, name: str, former: str, *, is_offline: bool) -> str:
    steps = [f"ha-manager remove vm:{vm.vmid}"] if vm.status.is_ha_managed else []
    steps.append(f"mv /etc/pve/nodes/{vm.node}/qemu-server/{vm.vmid}.conf /etc/pve/nodes/{former}/qemu-server/")
    hints = [run_hint(f"To move it back to {former}, run on {vm.node}:", *steps)]

    when = f"When {former} is up," if is_offline else "Then"
    if has_restored_data_disk(vm.config):  # earlier versions took it for a replica, and that mark stays
        hints.append(run_hint(f"{when} see how to start it:", command("status")))
    else:
        hints.append(run_hint(f"{when} start it:", command("start", name)))

    if is_offline:
        text = f"If {former} is gone for good, move the VM back all the same, and then see how to recover:"
        hints.append(run_hint(text, command("status --details")))
    return join_hints(*hints)


def lacks_disks(pve: Proxmox, vm: VmFacts, host: str) -> bool:
    """Return whether the host is known to lack the VM's OS disk or its data disk. Raises Failed."""
    disks = [disk for disk in (vm.config.system_drive, find_data_drive(vm.config)) if disk]
    try:
        return bool(pve.missing_disks(host, vm.vmid, [disk.volume for disk in disks]))
    except Failed as error:
        if is_storage_of_other_hosts(error):
            return True
        raise
