"""Chooses where a VM's disks go on another host, and finds the VM's leftovers there. Read-only.

Source for what Proxmox can copy: `scan_local_volumes` in QemuMigrate.pm, and `volume_transfer_formats` in Storage.pm.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import NodeFailed, join_hints, run_hint
from homelab.model import StorageState, VmFacts
from homelab.model.sizes import format_bytes
from homelab.planning.advice.vm_definition import is_cloud_init_volume
from homelab.planning.specification.storage_space import reserved_bytes
from homelab.recovery.host_storages import list_usable_storages
from homelab.recovery.room import count_kept_bytes
from homelab.runtime.invocation import command
from homelab.vm_manager.preflight.storage import is_thin
from homelab.volume_backups.archive_reader import ArchiveReader

COPIED_KINDS = frozenset({"dir", "btrfs", "zfspool", "lvmthin", "lvm"})
GIGABIT_BYTES_PER_S = 115_000_000


class MovedDisks(NamedTuple):
    """What happens to the local disks of a VM."""

    storage: str = ""
    """The storage that takes them all, or "" if each keeps the name of its own."""
    size_bytes: int = 0
    sent_bytes: int = 0
    """What goes over the network. Only ZFS leaves out the blocks that were never written."""
    left_cloud_init: Sequence[str] = ()
    """The cloud-init drives in the way. Proxmox finds another name for any disk but that, which holds no data."""
    leftovers: Sequence[str] = ()
    """The other disks with the VM's ID that the new host already has, after a recovery or a failed copy."""

    def describe_duration(self) -> str:
        """Return a sentence on how long the copy takes, or "" if it is short."""
        minutes = round(self.sent_bytes / GIGABIT_BYTES_PER_S / 60 / 5) * 5
        return f"At 1 Gbit/s, that takes about {minutes} minutes." if minutes else ""

    def describe_leftovers(self, host: str) -> str:
        if not self.leftovers:
            return ""
        text = (
            f"{host} also has earlier disks of this VM, which may hold newer data than the backup that it was "
            f"recovered from. To delete them and that data, run on {host}:"
        )
        return run_hint(text, *(f"pvesm free {volume}" for volume in self.leftovers))


class _Disk(NamedTuple):
    volume: str
    storage: StorageState
    size_bytes: int
    used_bytes: int
    """0 if the storage does not report it."""

    @property
    def sent_bytes(self) -> int:
        return self.used_bytes if self.storage.kind == "zfspool" and self.used_bytes else self.size_bytes


def place_disks(context: Context, vm: VmFacts, host: str) -> MovedDisks:
    """Return where the VM's local disks go on the host. Raises NodeFailed if they cannot be copied or do not fit."""
    there = {storage.name: storage for storage in list_usable_storages(context, host) or ()}
    disks = _list_local_disks(context, vm, there)
    found = [
        row.volume
        for storage in there.values()
        if not storage.is_shared
        for row in context.pve.list_vm_disks(host, storage.name, vm.vmid) or ()
    ]
    moved = MovedDisks(
        size_bytes=sum(disk.size_bytes for disk in disks),
        sent_bytes=sum(disk.sent_bytes for disk in disks),
        left_cloud_init=[volume for volume in found if is_cloud_init_volume(volume)],
        leftovers=[volume for volume in found if not is_cloud_init_volume(volume)],
    )

    archives = ArchiveReader(context)

    def count_missing_bytes(storage: StorageState, arriving: Sequence[_Disk]) -> int:
        needed_bytes = sum(_estimate_bytes(context, vm, disk, host, storage) for disk in arriving)
        return needed_bytes + count_kept_bytes(archives, host, storage) - storage.free_bytes

    groups = {disk.storage.name: [other for other in disks if other.storage == disk.storage] for disk in disks}
    if all(name in there and count_missing_bytes(there[name], group) <= 0 for name, group in groups.items()):
        return moved

    suitable = [storage for storage in there.values() if all(_can_take(storage, disk) for disk in disks)]
    if not suitable:
        kinds = " and ".join(sorted({disk.storage.kind for disk in disks}))
        cure = f"Add a storage of the same type to {host}, or migrate the running VM in Proxmox."
        raise NodeFailed(f"no storage of that host can take disks from {kinds}", "", cure)

    missing_bytes, name = min((count_missing_bytes(storage, disks), storage.name) for storage in suitable)
    if missing_bytes > 0:
        pruning = run_hint("To delete the VM's old OS disks, run:", command("prune", vm.config.name))
        has_unused = bool(vm.config.unused_volumes)
        cure = join_hints("Free some space there.", pruning if has_unused else "", moved.describe_leftovers(host))
        raise NodeFailed(f"the storage {name} there needs {format_bytes(missing_bytes)} more free space", "", cure)
    return moved._replace(storage=name)


def _list_local_disks(context: Context, vm: VmFacts, there: Mapping[str, StorageState]) -> list[_Disk]:
    """Return the disks that have to be copied. Raises NodeFailed for one that the new host would not get."""
    pve = context.pve
    here = {storage.name: storage for storage in pve.storages(vm.node)}
    disks = []
    for drive in vm.config.drives:
        if drive.is_cdrom and not is_cloud_init_volume(drive.volume):
            continue
        storage = here.get(drive.storage)
        if storage and storage.is_shared:
            if storage.name not in there:
                raise NodeFailed(f"that host lacks the shared storage {storage.name}", "", "Enable it there.")
            continue

        # This leaves out a linked clone such as `base-9000-disk-0/vm-100-disk-0`, and the volume of a CSI driver.
        rows = pve.list_vm_disks(vm.node, drive.storage, vm.vmid) if storage else None
        row = next((row for row in rows or () if row.volume == drive.volume), None)
        if storage is None or storage.kind not in COPIED_KINDS or row is None or re.search(r"[:/]base-", row.volume):
            cure = f"Check that {drive.key} is a disk of the VM's own, on a storage that is available."
            raise NodeFailed(f"Proxmox cannot copy its disk {drive.volume}", "", cure)
        disks.append(_Disk(row.volume, storage, row.size_bytes, pve.allocated_bytes(vm.node, row.volume)))
    return disks


def _can_take(storage: StorageState, disk: _Disk) -> bool:
    """ZFS exchanges disks only with ZFS, and a qcow2 or vmdk file stays a file."""
    if storage.is_shared or storage.kind not in COPIED_KINDS:
        return False
    if disk.volume.endswith((".qcow2", ".vmdk")):
        return storage.kind == "dir"
    return (storage.kind == "zfspool") == (disk.storage.kind == "zfspool")


def _estimate_bytes(context: Context, vm: VmFacts, disk: _Disk, host: str, storage: StorageState) -> int:
    """Return the space that the copy will take. A ZFS volume brings its reservation along."""
    deciding_host, deciding = (vm.node, disk.storage) if storage.kind == "zfspool" else (host, storage)
    if disk.used_bytes and is_thin(context.pve, deciding_host, deciding):
        return disk.used_bytes
    return reserved_bytes(storage, disk.size_bytes)
