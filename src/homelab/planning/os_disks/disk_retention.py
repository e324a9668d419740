"""Decides from a VM's config which old OS disks are no longer needed. Pure."""

from homelab.model import DAY_S, PreviousOs, VmConfig
from homelab.planning.specification import data_disk
from homelab.planning.specification.vm_spec import DESCRIPTION
from homelab.state import vm_notes


def find_redundant_os_disks(config: VmConfig) -> tuple[PreviousOs, ...]:
    """Return the old OS disks on which a scan, made after their OS last ran, found nothing that exists only there.

    None qualifies if someone else created the VM, or if it once had a single disk that may still hold volumes.
    """
    record = vm_notes.read(config)
    if (
        record.data_disk is None
        or not data_disk.uses_data_disk(config)
        or record.unfinished_rebuild
        or data_disk.has_restored_data_disk(config)
    ):
        return ()
    had_one_disk = record.data_disk.since - config.created_at > DAY_S
    if had_one_disk or DESCRIPTION not in config.notes:
        return ()
    return tuple(old for old in record.old_os_disks if old.volume in config.unused_volumes and record.is_redundant(old))


def find_expired_systems(config: VmConfig, now: float, keep_days: int | None) -> tuple[PreviousOs, ...]:
    """Return the redundant disks that are old enough to be deleted. `keep_days` is None to keep all."""
    has_snapshot = "parent" in config.values
    if keep_days is None or config.is_protected or has_snapshot:
        return ()
    return tuple(old for old in find_redundant_os_disks(config) if now - old.replaced_at >= keep_days * DAY_S)
