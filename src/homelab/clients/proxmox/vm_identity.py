"""Identifies the VMs that the cluster lists without a name, because they are new or their host is offline."""

from collections.abc import Iterable

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import Failed, HomelabError, NotThere
from homelab.model import CREATE_TASKS, TaskRow, VmRow

GONE = "(gone)"
OfflineVms = dict[str, tuple[VmRow, ...] | HomelabError]
"""The VMs of each offline node, or the error that occurred while reading them."""


def identify_vm(pve: ProxmoxQueries, row: VmRow, offline: OfflineVms) -> VmRow | None:
    """Return the row with the VM's name and SMBIOS UUID, even if its node is offline. Return None if the VM is gone.

    What is read about offline nodes is cached in `offline` for the next call.
    """
    if row.node not in offline:
        try:
            config = pve.vm_config(row.node, row.vmid)
            return row._replace(name=config.name, uuid=config.uuid)
        except NotThere:
            return None
        except Failed:  # the node may be offline, but the other nodes have its configs too
            try:
                offline[row.node] = pve.offline_vms(row.node)
            except Failed as error:
                offline[row.node] = error

    vms = offline[row.node]
    if isinstance(vms, HomelabError):
        raise vms
    return next((vm for vm in vms if vm.vmid == row.vmid), None)


def fill_in_name(pve: ProxmoxQueries, row: VmRow, offline: OfflineVms) -> VmRow:
    """Return the row with the VM's name, which the cluster's list omits for new VMs and VMs on offline nodes.

    The name stays empty while the VM is being created, and is GONE if the VM no longer exists.
    """
    if row.name or row.is_container:
        return row
    vm = identify_vm(pve, row, offline)
    return row._replace(name=vm.name if vm else GONE)


def find_creation_task(pve: ProxmoxQueries, node: str, guests: Iterable[VmRow] = ()) -> tuple[str, TaskRow] | None:
    """Return the node and task of a VM creation that is in progress, or None.

    Checks `node`, and every node on which one of the `guests` has no name yet. Until the task ends, the new VM could be
    any VM, for example one that is being restored on a different node than before.
    """
    other_nodes = {row.node for row in guests if not (row.name or row.is_container)} - {node}
    online = {member.name for member in pve.members() if member.is_online} if other_nodes else set()
    for candidate in (node, *sorted(other_nodes & online)):
        for task in pve.tasks(candidate, is_active=True):
            if task.kind in CREATE_TASKS:
                return candidate, task
    return None
