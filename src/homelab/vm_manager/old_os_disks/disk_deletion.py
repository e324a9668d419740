"""The checks before an old OS disk is deleted, and the deletion. `prune` and KEEP_OLD_DISK_DAYS share them."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from homelab.context import Context
from homelab.health_checker.disk_facts.disk_identifier import DiskIdentifier
from homelab.health_checker.disk_facts.disk_users import find_disk_users
from homelab.model import PreviousOs, VmFacts
from homelab.planning.os_disks.disk_identity import Match
from homelab.planning.os_disks.disk_retention import find_redundant_os_disks
from homelab.state import vm_notes


class OldDisk(NamedTuple):
    """An old OS disk under its current name, and what speaks against deleting it."""

    os_disk: PreviousOs
    match: Match
    """How certain it is that the volume is still that OS disk."""
    is_redundant: bool
    """Nothing existed only on this disk when its OS last ran."""
    obstacle: str
    """Why the disk cannot be deleted now, or empty."""

    def may_delete(self, *, allows_data_loss: bool = False) -> bool:
        if self.obstacle:
            return False
        if not self.match.allows_deletion:  # it may be another disk
            return False
        if allows_data_loss:
            return True
        return self.is_redundant and self.match is Match.PROVEN


def assess(context: Context, identifier: DiskIdentifier) -> list[OldDisk]:
    """Return the VM's old OS disks, newest first. Read-only. Raises Failed."""
    vm = identifier.vm
    systems = identifier.list_unused()
    if not systems:
        return []

    users = find_disk_users(context.pve, vm, [old.volume for old in systems])
    obstacles = {user.volume: f"{user.title} uses it" for user in users}
    for snapshot, volumes in context.pve.snapshot_volumes(vm.node, vm.vmid).items():
        obstacles |= dict.fromkeys(volumes, f"the snapshot {snapshot} contains it")

    redundant = find_redundant_os_disks(vm.config)
    return [
        OldDisk(old, identifier.match(old), old in redundant, _find_obstacle(vm) or obstacles.get(old.volume, ""))
        for old in systems
    ]


def _find_obstacle(vm: VmFacts) -> str:
    """Return why none of the VM's disks can be deleted now, or ""."""
    if vm_notes.read(vm.config).unfinished_rebuild:
        return "a rebuild of the VM is unfinished"
    if vm.status.lock:
        return f"the VM is locked ({vm.status.lock})"
    return "the VM is protected in Proxmox" if vm.config.is_protected else ""


def delete(
    context: Context, seen: VmFacts, planned: Collection[PreviousOs], *, allows_data_loss: bool = False
) -> Iterator[PreviousOs]:
    """Check the VM again, delete the planned disks that still qualify, and yield each. Raises Failed."""
    pve = context.pve
    vm = pve.vm(seen.node, seen.vmid)
    if vm.config.uuid != seen.config.uuid:  # another VM has the VMID now
        return

    identifier = DiskIdentifier(context, vm)
    record = identifier.record
    slots = {drive.volume: drive.key for drive in vm.config.unused_drives}
    deletable = [
        disk.os_disk for disk in assess(context, identifier) if disk.may_delete(allows_data_loss=allows_data_loss)
    ]

    for old in reversed(deletable):  # the one that `undo` needs goes last
        if old not in planned:
            continue
        slot = slots[old.volume]
        if record.config.volume(slot) != old.volume:  # Proxmox destroys whichever volume is in the slot by now
            continue

        pve.require_quorum(vm.node)
        record = record.without_old_disks({old.volume})._replace(
            disks_with_unsaved_files=record.disks_with_unsaved_files - {old.volume}
        )
        vm = vm_notes.save_and_destroy_disk(pve, vm, record, slot)
        record = vm_notes.read(vm.config)
        yield old
