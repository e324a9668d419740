"""Warns about nearly full storages that hold disks of the managed VMs. Pure functions."""

from collections.abc import Iterable

from homelab.errors import join_hints, run_hint
from homelab.model import GIB, VmFacts
from homelab.model.proxmox import StorageUsage

WARNING_PERCENTS = (99, 95, 90)
"""A warning names one of these steps instead of the exact usage, so that scheduled runs report each step only once."""
MIN_ZFS_FREE_BYTES = 8 * GIB
"""Proxmox reports the usage of a ZFS dataset, not of its pool. That share stays low if other datasets fill the pool."""


def find_warnings(storages: Iterable[StorageUsage], vms: Iterable[VmFacts]) -> tuple[str, ...]:
    """Return one warning for each nearly full storage that has a disk of these VMs."""
    in_use = {
        (vm.node, drive.volume.partition(":")[0]) for vm in vms for drive in vm.config.drives if not drive.is_cdrom
    }
    warnings = (_describe(storage) for storage in sorted(storages) if (storage.node, storage.name) in in_use)
    return tuple(dict.fromkeys(filter(None, warnings)))


def _describe(storage: StorageUsage) -> str:
    """Return the warning for a storage, or an empty string if it has enough space or its size is unknown."""
    if not storage.total_bytes:
        return ""
    percent = next((step for step in WARNING_PERCENTS if storage.used_bytes * 100 >= step * storage.total_bytes), None)
    if percent:
        state = f"is at least {percent}% full"
    elif storage.kind == "zfspool" and storage.total_bytes - storage.used_bytes < MIN_ZFS_FREE_BYTES:
        state = f"has less than {MIN_ZFS_FREE_BYTES // GIB} GiB free"
    else:
        return ""
    location = "" if storage.is_shared else f" on {storage.node}"
    host = "a Proxmox node" if storage.is_shared else storage.node
    usage_command = "zfs list -o space" if storage.kind == "zfspool" else f"pvesm list {storage.name}"
    return join_hints(
        f"storage {storage.name}{location} {state}",
        "Free some space on it. A full storage can stop its VMs, and prevents rebuilds.",
        run_hint(f"To see what it holds, run on {host}:", usage_command),
    )
