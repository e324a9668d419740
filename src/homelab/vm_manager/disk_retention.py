"""Old system disks that were kept long enough: which ones they are, and how they are deleted.

Proxmox gives the name of a deleted disk to the next one. So a disk is only taken for the one that the VM's notes name
if it has that size, and was there when the new system came; where a storage does not tell this, it stays.
"""

from __future__ import annotations

from collections.abc import Iterator

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted
from homelab.model import (
    DAY_S,
    MIB,
    Action,
    Drive,
    K3sFacts,
    NodePlan,
    OldSystem,
    Outcome,
    Plan,
    Status,
    Verdict,
    VmConfig,
    VmFacts,
    VolumeRow,
)
from homelab.model.sizes import show_size
from homelab.planning import data_disk
from homelab.planning.vm_spec import DESCRIPTION
from homelab.state import vm_notes
from homelab.vm_manager.delete import users_of_disks

SHUTDOWN_S = 3_600
"""Of a file a storage tells when it was last written, which the old system did until it was off."""
EXTENT_MIB = 4
"""LVM rounds a volume up to whole extents, while the VM's config has the size that was asked for."""


def kept_long_enough(config: VmConfig, now: float, keep_days: int | None) -> tuple[OldSystem, ...]:
    """The old systems of which the VM's own config says that they may go. `keep_days` is None if all are kept.

    A disk goes only if a scan made after its OS last ran found nothing that exists only there. Never one of a VM
    that somebody else made, or that once had one disk, since it may have volumes of that time. A snapshot may need any.
    """
    record = vm_notes.read(config)
    data = record.data_disk
    unused = {drive.volume for drive in config.unused_drives}
    is_as_left = data_disk.is_in_use(config) and not (record.rebuild or data_disk.is_restored(config))
    had_one_disk = data is not None and data.since - config.created_at > DAY_S
    is_held = had_one_disk or DESCRIPTION not in config.notes or config.is_protected or "parent" in config.values
    if keep_days is None or data is None or is_held or not is_as_left:
        return ()
    olds = (old for old in record.old_systems if old.volume in unused and record.is_redundant(old))
    return tuple(old for old in olds if now - old.replaced_at >= keep_days * DAY_S)


def with_expired(context: Context, plan: Plan) -> Plan:
    """Add to the VMs that are well the old system disks that the run deletes. Nothing is read if none is old enough."""
    return plan._replace(nodes=tuple(_with_expired(context, node, plan.k3s) for node in plan.nodes))


def _with_expired(context: Context, node: NodePlan, k3s: K3sFacts) -> NodePlan:
    is_well = node.action is Action.KEEP and node.facts.verdict is Verdict.HEALTHY and not node.problems
    if not (is_well and k3s.has_ready(node.facts.found)):
        return node
    try:
        return node._replace(old_disks=tuple(old for old, _ in _expired(context, node.facts.found)))
    except HomelabError:
        return node


def _expired(context: Context, vm: VmFacts) -> list[tuple[OldSystem, Drive]]:
    """The old systems that may go, with their disks. Raises HomelabError."""
    pve = context.pve
    keep_days = context.config.policy.keep_old_disk_days
    if vm.status.uptime_s < DAY_S or not kept_long_enough(vm.config, context.clock.now(), keep_days):
        return []
    # Both clocks have to say so: one without a battery can be years off.
    olds = kept_long_enough(vm.config, min(context.clock.now(), pve.host_time(vm.node)), keep_days)
    users = users_of_disks(pve, vm.config, vm.vmid) if olds else {}
    drives = {drive.volume: drive for drive in vm.config.unused_drives}
    return [(old, drives[old.volume]) for old in olds if old.volume not in users and _is_there(context, vm, old)]


def _is_there(context: Context, vm: VmFacts, old: OldSystem) -> bool:
    """Is the volume that has this name still the disk of the old system?"""
    rows = context.pve.disks_of_vm(vm.node, old.volume.partition(":")[0], vm.vmid) or ()
    return any(is_disk_of(old, row) for row in rows)


def is_disk_of(old: OldSystem, row: VolumeRow) -> bool:
    """Has the volume the name and size of the old system's disk, and is it old enough to be that disk?"""
    if row.volume != old.volume or row.changed_at is None:
        return False
    is_file = "/" in old.volume
    sizes = {show_size(row.size_bytes - added_mib * MIB) for added_mib in range(1 if is_file else EXTENT_MIB)}
    return old.size in sizes and row.changed_at <= old.replaced_at + is_file * SHUTDOWN_S


def delete_expired(context: Context, node: NodePlan, vm: VmFacts) -> Iterator[Outcome]:
    """Delete the disks of the plan that may still go, after a look at the VM as it is now. Errors become outcomes.

    What somebody has put to use again is taken out of the notes, so that it never counts as an old system.
    """
    if not (node.old_disks or _reused(vm.config)):
        return
    title = node.facts.vm_title
    pve = context.pve
    try:
        now = vm._replace(config=pve.vm_config(vm.node, vm.vmid))
        if reused := _reused(now.config):
            now = vm_notes.save(pve, now, vm_notes.read(now.config).without_old_disks(reused))
        for old, drive in _expired(context, now) if node.old_disks else ():
            if old in node.old_disks and now.config.uuid == node.facts.found.config.uuid:
                now = vm_notes.save(
                    pve, now, vm_notes.read(now.config).without_old_disks({old.volume}), delete=[drive.key]
                )
                yield Outcome(node.name, Status.CHANGED, f"{title}: deleted {vm_notes.disk_title(old)}")
    except Interrupted:
        return
    except HomelabError as error:
        yield Outcome(node.name, Status.SKIPPED, f"{title} keeps its old system disk", str(error), error.cure)


def _reused(config: VmConfig) -> set[str]:
    """The disks of old systems that are plugged in again."""
    record = vm_notes.read(config)
    if record.rebuild:
        return set()
    used = {drive.volume for drive in config.drives if drive not in config.unused_drives}
    return used & {old.volume for old in record.old_systems}
