"""Chooses the storage and the disk size that `init` proposes for a VM. Pure functions."""

from collections.abc import Iterable, Mapping

from homelab.cli.commands.init.hosts import UNKNOWN_DISKS
from homelab.clients.proxmox.disks import DiskKind
from homelab.model import GIB, StorageState
from homelab.planning.specification.data_disk import split_disk_size
from homelab.planning.specification.storage_space import reserved_bytes
from homelab.vm_manager.preflight.storage import DIRECTORY_KINDS, accepts_vm_disks

MIN_DISK_BYTES = 16 * GIB
SIZE_STEP_GIB = 10
FASTEST_FIRST = (DiskKind.SSD, None, DiskKind.HARD_DISK, DiskKind.USB)
SPARE_OS_DISKS = 2
"""A rebuild creates an OS disk and keeps the old one, which may still exist at the next rebuild."""


def best_storage(
    storages: Iterable[StorageState], disk_kinds: Mapping[str, DiskKind] = UNKNOWN_DISKS
) -> StorageState | None:
    """Return the fastest storage for VM disks that has room, and of several the emptiest, or None.

    An SSD ranks first, then an unknown disk, which is what Proxmox calls SAS and RAID disks, then a hard disk and a USB
    disk. Among equals, a directory ranks lower, because it may be a backup disk. Shared storages rank last, because
    etcd is slow and fragile on a NAS. If no storage accepts disks, return a directory on which that can be enabled.
    """

    def rank(storage: StorageState) -> tuple[int, bool, int, str]:
        slowness = FASTEST_FIRST.index(disk_kinds.get(storage.name))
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
    """Return a smaller size such as 100G if the desired size does not fit, and otherwise an empty string.

    The size is never below MIN_DISK_BYTES. With `is_thick`, the storage reserves the full size of each disk, so the
    disks of later rebuilds need space too.
    """
    needed_bytes = _reserved_bytes(storage, wanted_bytes) if is_thick else wanted_bytes
    if needed_bytes <= storage.free_bytes or wanted_bytes <= MIN_DISK_BYTES:
        return ""

    # On a thin storage, the disk gets 80 % of the free space.
    fitting_gib = (
        _fit_thick_disk_gib(storage, wanted_bytes) if is_thick else _round_down_gib(storage.free_bytes * 8 // 10)
    )
    return f"{max(fitting_gib, MIN_DISK_BYTES // GIB)}G"


def _fit_thick_disk_gib(storage: StorageState, wanted_bytes: int) -> int:
    """Return the largest size that leaves room for the spare OS disks, or 0."""
    sizes_gib = range(_round_down_gib(min(storage.free_bytes, wanted_bytes)), MIN_DISK_BYTES // GIB, -SIZE_STEP_GIB)
    return next((size for size in sizes_gib if _reserved_bytes(storage, size * GIB) <= storage.free_bytes), 0)


def _round_down_gib(size_bytes: int) -> int:
    return size_bytes // GIB // SIZE_STEP_GIB * SIZE_STEP_GIB


def _reserved_bytes(storage: StorageState, size_bytes: int) -> int:
    """Estimate what a VM of this size and its spare OS disks reserve on a thick storage."""
    nominal_bytes = size_bytes + SPARE_OS_DISKS * split_disk_size(size_bytes).system_bytes
    return reserved_bytes(storage, nominal_bytes)
