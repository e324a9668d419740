"""Chooses the storage and the disk size that `init` proposes for a VM. Pure functions."""

from collections.abc import Iterable, Mapping

from homelab.cli.commands.init.hosts import SLOWNESS, UNKNOWN_DISKS
from homelab.clients.proxmox.disks import DiskKind
from homelab.model import GIB, StorageState
from homelab.planning.specification.data_disk import split_disk_size
from homelab.vm_manager.preflight.storage import DIRECTORY_KINDS, accepts_vm_disks, reserved_bytes

MIN_DISK_BYTES = 16 * GIB
SPARE_OS_DISKS = 2
"""A rebuild creates an OS disk and keeps the old one, which may still exist at the next rebuild."""


def best_storage(
    storages: Iterable[StorageState], disk_kinds: Mapping[str, DiskKind] = UNKNOWN_DISKS
) -> StorageState | None:
    """Return the storage with the most free space that accepts VM disks, or None.

    Shared storages rank last, because etcd is slow and fragile on a NAS. Above them rank the storages that are known to
    be on USB or hard disks, and then directories, which may be backup disks. If no storage accepts disks, return a
    directory storage on which that can be enabled.
    """

    def rank(storage: StorageState) -> tuple[int, bool, int, str]:
        slowness = SLOWNESS.get(disk_kinds.get(storage.name, DiskKind.SSD), 0)
        return -slowness, storage.kind not in DIRECTORY_KINDS, storage.free_bytes, storage.name

    active = [storage for storage in storages if storage.is_enabled and storage.is_active]
    usable = [storage for storage in active if accepts_vm_disks(storage)] or [
        storage for storage in active if storage.kind in DIRECTORY_KINDS
    ]
    if local := [storage for storage in usable if not storage.is_shared and has_room(storage)]:
        return max(local, key=rank)
    return max(usable, key=lambda storage: (storage.free_bytes, storage.name), default=None)


def has_room(storage: StorageState) -> bool:
    """Return whether there is enough free space for a small VM and its next OS disk."""
    return storage.free_bytes >= 2 * MIN_DISK_BYTES


def reduced_disk_size(storage: StorageState, wanted_bytes: int, *, is_thick: bool = False) -> str:
    """Return a smaller size such as 100G if the desired size does not fit.

    Return an empty string if it fits or the storage is too full. With `is_thick`, the storage reserves the full size of
    each disk, so the disks of later rebuilds need space too.
    """
    if is_thick:
        return _thick_disk_size(storage, wanted_bytes)
    fitting_gib = storage.free_bytes * 8 // 10 // (10 * GIB) * 10
    return f"{fitting_gib}G" if storage.free_bytes < wanted_bytes and fitting_gib * GIB >= MIN_DISK_BYTES else ""


def _thick_disk_size(storage: StorageState, wanted_bytes: int) -> str:
    """Find the largest size that leaves room for the spare OS disks, or else the smallest usable size."""
    smallest_gib = MIN_DISK_BYTES // GIB
    if _reserved_bytes(storage, wanted_bytes) <= storage.free_bytes:
        return ""
    if min(storage.free_bytes, wanted_bytes) <= MIN_DISK_BYTES:
        return ""
    largest_gib = min(storage.free_bytes, wanted_bytes) // (10 * GIB) * 10
    sizes_gib = range(largest_gib, smallest_gib, -10)
    fitting_gib = (size for size in sizes_gib if _reserved_bytes(storage, size * GIB) <= storage.free_bytes)
    return f"{next(fitting_gib, smallest_gib)}G"


def _reserved_bytes(storage: StorageState, size_bytes: int) -> int:
    """Estimate what a VM of this size and its spare OS disks reserve on a thick storage."""
    nominal_bytes = size_bytes + SPARE_OS_DISKS * split_disk_size(size_bytes).system_bytes
    return reserved_bytes(storage, nominal_bytes)
