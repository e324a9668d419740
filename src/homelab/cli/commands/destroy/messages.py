"""What `destroy` shows before it asks. Pure functions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby

from homelab.cli.commands.destroy.inventory import Inventory
from homelab.cli.commands.destroy.plan import OwnVm, earlier_systems, is_called_made, lost_tolerance
from homelab.context.cluster_lock import POOL
from homelab.model import MIB, Drive, VmFacts
from homelab.planning import guards
from homelab.runtime.invocation import command
from homelab.vm_manager.delete import DISKS_OF


def of_inventory(found: Inventory) -> Iterator[str]:
    """The VMs, the k3s cluster and the files that go, then what stays."""
    yield "To be deleted, but for what is marked as STAYS:"
    for own in found.going:
        yield from _of_vm(own)
    if found.going and found.member_removal.is_whole_cluster:
        later = ", ".join(found.member_removal.later)
        what = f"The k3s cluster ends with them{f', also for {later}, which cannot be deleted yet' if later else ''}"
        yield what if found.k3s.is_known else f"{what}, as an earlier destroy has begun"
    elif {own.vm.config.uuid for own in found.going} & {node.system_uuid for node in found.k3s.nodes}:
        yield "The k3s cluster goes on without them: they leave it one after the other"
        if lost := lost_tolerance(found.k3s, [own.vm.config.uuid for own in found.going]):
            yield f"WARNING: {lost}"
    for volume in dict.fromkeys(file.volume for file in found.files):
        copies = [file for file in found.files if file.volume == volume]
        yield f"File {volume} on {', '.join(file.node for file in copies)}, {copies[0].size_bytes / MIB:.0f} MiB"
    if found.has_pool:
        yield f"Pool {POOL}"
    for reasons, alike in groupby(found.staying, lambda own: own.reasons):
        why, cure = guards.combined(reasons)
        titles = [title(own.vm) for own in alike]
        yield from (f"STAYS: {one}: {why}" for one in titles)
        yield f"  to have {'it' if len(titles) == 1 else 'them'} deleted too: {cure}"
    for row in found.hidden:
        yield f"STAYS: VM {row.name} (vmid={row.vmid}) on {row.node}: that node is not reached"
    for vm in found.copies:
        yield f"STAYS: {title(vm)}: somebody has restored it from a backup of another VM"
    for vm in found.others:
        why = "its notes do not say that homelab has made it"
        if is_called_made(vm.config):  # as a clone is, too
            why = "somebody else may have made it"
        removed = "; what homelab has added to its tags and notes is removed" if vm in found.marked else ""
        yield f"STAYS: {title(vm)}: {why}{removed}"
        for system in earlier_systems(vm.config)[:1]:
            back = command(f"undo {vm.config.name.lower()}")
            yield f"  the system that it had before is on {system.volume}; to have it back first: {back}"


def title(vm: VmFacts) -> str:
    """The VM as the user finds it in Proxmox."""
    return f"{vm.title} on {vm.node}"


def _of_vm(own: OwnVm) -> Iterator[str]:
    vm = own.vm
    added = guards.data_drives(own.vm.config)
    backup = "its backups cannot be read" if own.backup is None else "no backup"
    yield f"{title(vm)}, {vm.status.qmpstatus}; {f'newest backup: {own.backup}' if own.backup else backup}"
    of_pods = [drive for drive in vm.config.drives if guards.OF_KUBERNETES.search(drive.volume)]
    disks = [drive for drive in vm.config.drives if drive not in (*added, *of_pods) and not drive.is_cdrom]
    yield f"  disks: {', '.join(map(_of_disk, disks)) or 'none'}"
    if own.data:
        yield f"  volumes of k3s that exist only there: {'; '.join(own.data)}"
    elif own.data is None:
        yield "  volumes of k3s that exist only there: they cannot be read"
    if own.local_files:
        yield f"  your changes on its OS disk: {own.local_files}"
    for drive in of_pods:
        yield f"  STAYS: {_of_disk(drive)}, a volume of k3s, where it is"
    for drive in added:
        kept = f"in VM {vm.vmid}, which is then called {DISKS_OF}{vm.config.name}"
        yield f"  STAYS: {_of_disk(drive)}, unplugged, {kept if _belongs_to(vm, drive) else 'where it is'}"


def _of_disk(drive: Drive) -> str:
    size = drive.options.get("size")
    return f"{drive.key} {drive.volume}{f' ({size})' if size else ''}"


def _belongs_to(vm: VmFacts, drive: Drive) -> bool:
    """Does Proxmox count the disk as this VM's own? Not a disk of the host, or one that another VM has."""
    owner = re.search(r"(?:vm|base)-(\d+)-[^/]*$", drive.volume)
    return not drive.volume.startswith("/") and (owner is None or int(owner[1]) == vm.vmid)
