"""Finds and deletes old OS disks whose retention period has ended.

Proxmox reuses the name of a deleted disk. A volume therefore only counts as the disk in the VM's notes if it has the
recorded size and already existed at the time of the rebuild. ZFS does not report the age of a volume through Proxmox,
so there the amount of data must be the same, to the byte, as right after the rebuild. If neither is known, the disk is
kept.
"""

from collections.abc import Iterator
from contextlib import suppress

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted
from homelab.model import (
    DAY_S,
    MIB,
    Action,
    Drive,
    K3sFacts,
    NodePlan,
    Outcome,
    PreviousOs,
    Status,
    Verdict,
    VmConfig,
    VmFacts,
    VolumeRow,
)
from homelab.model.sizes import format_size
from homelab.planning import data_disk
from homelab.planning.vm_spec import DESCRIPTION
from homelab.state import vm_notes
from homelab.vm_manager.delete import find_disk_users

SHUTDOWN_S = 3_600
"""For a file, a storage reports the last write, and the old OS kept writing until it had shut down."""
EXTENT_MIB = 4
"""LVM rounds a volume up to whole extents, while the VM's config has the size that was asked for."""
MAX_MEASURE_DELAY_S = 3 * 3_600
"""If a rebuild is resumed later than this, the volume may no longer be the old OS disk, and is not measured."""


def mark_redundant(context: Context, vm: VmFacts, old: PreviousOs) -> None:
    """Record in the VM's notes that nothing exists only on this old OS disk, which allows it to expire."""
    written_bytes = 0
    if abs(context.clock.now() - old.replaced_at) <= MAX_MEASURE_DELAY_S:
        with suppress(HomelabError):  # without the amount, a ZFS volume is never deleted
            written_bytes = context.pve.zvol_written_bytes(vm.node, old.volume)
    vm_notes.save(context.pve, vm, vm_notes.load(context.pve, vm).with_redundant_disk(old, written_bytes))


def find_expired_systems(config: VmConfig, now: float, keep_days: int | None) -> tuple[PreviousOs, ...]:
    """Return the old OS disks that may be deleted according to the VM's config. `keep_days` is None to keep all.

    A disk qualifies only if a scan made after its OS last ran found nothing that exists only there. All disks are kept
    if someone else created the VM, if it once had a single disk that may still hold volumes, or if it has a snapshot.
    """
    record = vm_notes.read(config)
    if keep_days is None or record.data_disk is None:
        return ()
    if not data_disk.is_in_use(config) or record.rebuild or data_disk.is_restored(config):
        return ()
    had_one_disk = record.data_disk.since - config.created_at > DAY_S
    has_snapshot = "parent" in config.values
    if had_one_disk or DESCRIPTION not in config.notes or config.is_protected or has_snapshot:
        return ()
    unused = {drive.volume for drive in config.unused_drives}
    redundant = (old for old in record.old_systems if old.volume in unused and record.is_redundant(old))
    return tuple(old for old in redundant if now - old.replaced_at >= keep_days * DAY_S)


def list_expired(context: Context, node: NodePlan, k3s: K3sFacts) -> list[PreviousOs]:
    """Return the expired OS disks of a healthy VM. Nothing is read if no disk is old enough."""
    is_healthy = node.action is Action.KEEP and node.facts.verdict is Verdict.HEALTHY and not node.problems
    if not (is_healthy and k3s.has_ready(node.facts.found)):
        return []
    try:
        return [old for old, _ in _expired(context, node.facts.found)]
    except HomelabError:
        return []


def _expired(context: Context, vm: VmFacts) -> list[tuple[PreviousOs, Drive]]:
    """Return the old OS disks that may be deleted, each with its drive. Raises HomelabError."""
    pve = context.pve
    keep_days = context.config.policy.keep_old_disk_days
    if vm.status.uptime_s < DAY_S or not find_expired_systems(vm.config, context.clock.now(), keep_days):
        return []
    # Both clocks must agree, because a clock without a battery can be years off.
    candidates = find_expired_systems(vm.config, min(context.clock.now(), pve.host_time(vm.node)), keep_days)
    users = find_disk_users(pve, vm.config, vm.vmid) if candidates else {}
    drives = {drive.volume: drive for drive in vm.config.unused_drives}
    return [
        (old, drives[old.volume]) for old in candidates if old.volume not in users and _is_same_disk(context, vm, old)
    ]


def _is_same_disk(context: Context, vm: VmFacts, old: PreviousOs) -> bool:
    """Return whether the volume of this name is still the old OS disk."""
    rows = context.pve.list_vm_disks(vm.node, old.volume.partition(":")[0], vm.vmid) or ()
    recorded = vm_notes.read(vm.config).find_redundant_disk(old)
    if recorded and recorded.written_bytes:
        is_listed = any(_has_name_and_size(old, row) for row in rows)
        return is_listed and context.pve.zvol_written_bytes(vm.node, old.volume) == recorded.written_bytes
    return any(is_disk_of(old, row) for row in rows)


def is_disk_of(old: PreviousOs, row: VolumeRow) -> bool:
    """Return whether the volume has the name and size of the old OS disk, and is old enough to be that disk."""
    slack_s = SHUTDOWN_S if "/" in old.volume else 0
    return _has_name_and_size(old, row) and row.changed_at is not None and row.changed_at <= old.replaced_at + slack_s


def _has_name_and_size(old: PreviousOs, row: VolumeRow) -> bool:
    roundings_mib = range(1 if "/" in old.volume else EXTENT_MIB)
    sizes = {format_size(row.size_bytes - added_mib * MIB) for added_mib in roundings_mib}
    return row.volume == old.volume and old.size in sizes


def delete_expired(context: Context, node: NodePlan, vm: VmFacts) -> Iterator[Outcome]:
    """Read the VM again and delete the planned disks that still qualify. Errors become outcomes.

    A disk that the user has attached again is removed from the notes, so that it never counts as an old OS disk.
    """
    if not (node.old_disks or _reattached_disks(vm.config)):
        return
    title = node.facts.vm_title
    pve = context.pve
    try:
        current = vm._replace(config=pve.vm_config(vm.node, vm.vmid))
        if reused := _reattached_disks(current.config):
            current = vm_notes.save(pve, current, vm_notes.read(current.config).without_old_disks(reused))
        if not node.old_disks:
            return
        for old, drive in _expired(context, current):
            if old in node.old_disks and current.config.uuid == node.facts.found.config.uuid:
                current = vm_notes.save(
                    pve, current, vm_notes.read(current.config).without_old_disks({old.volume}), delete=[drive.key]
                )
                yield Outcome(node.label, Status.CHANGED, f"{title}: deleted {vm_notes.describe_old_disk(old)}")
    except Interrupted:
        return
    except HomelabError as error:
        yield Outcome(node.label, Status.SKIPPED, f"cannot delete the old OS disk of {title}", str(error), error.cure)


def forget_reattached(context: Context, node: NodePlan, vm: VmFacts) -> Iterator[Outcome]:
    """Remove the disks that the user has attached again from the VM's notes, and delete nothing."""
    if context.config.policy.keep_old_disk_days is not None:
        yield from delete_expired(context, node._replace(changes=()), vm)


def _reattached_disks(config: VmConfig) -> set[str]:
    """Return the old OS disks that are attached again."""
    record = vm_notes.read(config)
    if record.rebuild:
        return set()
    used = {drive.volume for drive in config.drives if drive not in config.unused_drives}
    return used & {old.volume for old in record.old_systems}
