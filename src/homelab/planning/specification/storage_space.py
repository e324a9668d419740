"""How much space the disks of a VM take on a storage, and how much a rebuild leaves free. Pure functions."""

from homelab.model import GIB, StorageState, VmConfig
from homelab.model.proxmox import StorageUsage
from homelab.planning.specification.data_disk import os_disk_bytes, split_disk_size

THIN_KINDS = frozenset({"lvmthin", "zfspool", "dir", "nfs", "cifs", "btrfs", "rbd"})
THIN_POOLS = frozenset({"lvmthin", "zfspool"})
DEFAULT_IMAGE_BYTES = 4 * GIB
"""The size to assume while the image's real size is unknown. Ubuntu's image has 3.5 GiB."""
ZFS_OVERHEAD_PERCENT = 10
"""A thick ZFS volume also reserves space for metadata. On RAIDZ it can need up to 50% more, which is not predicted."""

POOL_HEADROOM_PERCENT = 20
"""The share of a thin pool that a renewal leaves free, because a full one stops every VM on it.

It does not apply to thick volumes, whose space is reserved when they are created.
"""
MIN_ZFS_FREE_BYTES = 8 * GIB
"""Proxmox reports the usage of a ZFS dataset, not of its pool. That share stays low if other datasets fill the pool."""
AMPLE_ZFS_FREE_BYTES = 20 * GIB
MIN_ZFS_HEADROOM_PERCENT = 5


def headroom_bytes(pool: StorageState | StorageUsage, *, is_renewal: bool) -> int:
    """Return how much of a thin pool must remain free after a rebuild.

    Renewals fill the pool with old OS disks, so half of their headroom is a reserve for repairs and other rebuilds.
    For ZFS, Proxmox reports only the dataset, whose total shrinks as other datasets grow. The share therefore says
    little there, and is bounded by absolute amounts.
    """
    divisor = 1 if is_renewal else 2
    share_bytes = pool.total_bytes * POOL_HEADROOM_PERCENT // 100
    if pool.kind != "zfspool" or not pool.total_bytes:
        return share_bytes // divisor

    least_bytes = pool.total_bytes * MIN_ZFS_HEADROOM_PERCENT // 100
    bounded_bytes = max(least_bytes, min(share_bytes, AMPLE_ZFS_FREE_BYTES))
    return max(bounded_bytes // divisor, MIN_ZFS_FREE_BYTES)


def reserved_bytes(storage: StorageState | StorageUsage, size_bytes: int) -> int:
    """Estimate the space that disks of this size reserve on a thick storage."""
    return size_bytes + (size_bytes * ZFS_OVERHEAD_PERCENT // 100 if storage.kind == "zfspool" else 0)


def estimate_repair_bytes(storage: StorageUsage, vm_config: VmConfig, disk_bytes: int) -> int:
    """Return the free space that the repair of a VM may need, given a VM_DISK_SIZE of `disk_bytes`."""
    if storage.kind not in THIN_KINDS:
        return os_disk_bytes(vm_config, disk_bytes)
    if storage.kind not in THIN_POOLS:
        return DEFAULT_IMAGE_BYTES

    thin_bytes = DEFAULT_IMAGE_BYTES + headroom_bytes(storage, is_renewal=False)
    if storage.kind != "zfspool":
        return thin_bytes
    # Whether the pool is sparse would take a request in every run, so this also allows for a thick OS disk. It does
    # not allow for the whole size of a VM with one disk, which is often more than a sparse pool has.
    return max(thin_bytes, reserved_bytes(storage, split_disk_size(disk_bytes).system_bytes))
