"""Identifies a VM's old OS disks. Whatever boots or deletes one must ask here first. Read-only."""

from functools import cached_property

from homelab.context import Context
from homelab.errors import NodeFailed, join_hints, or_none, run_hint
from homelab.health_checker.vms.migrations import read_history
from homelab.model import PreviousOs, VmFacts, VmRecord
from homelab.model.vm_record import NO_DISK
from homelab.planning.os_disks.disk_identity import Match, MigrationHistory, VolumeEvidence, follow_migrations, judge
from homelab.state import vm_notes

CLOCK_TOLERANCE_S = 5


class DiskIdentifier:
    """The old OS disks of one VM, as it was read. No request is sent for a VM that has none."""

    def __init__(self, context: Context, vm: VmFacts) -> None:
        self._context = context
        self._pve = context.pve
        self._vm = vm
        record = vm_notes.read(vm.config)
        is_freshly_restored = any(old.volume != NO_DISK for old in record.old_os_disks)
        self._history = read_history(self._pve, vm) if is_freshly_restored else MigrationHistory()
        self.record = follow_migrations(record, self._dated_history) if self._history.migrations else record
        """The VM's record with the current names of its disks. Saving it stores them."""

    @property
    def vm(self) -> VmFacts:
        """The VM as if `record` had been saved."""
        return vm_notes.as_if_saved(self._vm, self.record)

    def list_unused(self) -> list[PreviousOs]:
        """Return the old OS disks whose names are among the VM's unused disks, newest first."""
        return [old for old in self.record.old_os_disks if old.volume in self._vm.config.unused_volumes]

    def match(self, old: PreviousOs, *, may_be_attached: bool = False) -> Match:
        """Return whether the volume with this name is the old OS disk. By default, only an unused disk can be."""
        vm = self._vm
        candidates = vm.config.unused_volumes | {old.volume} if may_be_attached else vm.config.unused_volumes
        rows = or_none(lambda: self._pve.list_vm_disks(vm.node, old.volume.partition(":")[0], vm.vmid))
        evidence = VolumeEvidence(
            unused=None if rows is None else [row for row in rows if row.volume in candidates],
            is_traced=self.is_traced(old),
            named_at=self._dated_history.named_at(self.record, old),
            was_copied=bool(self.record.migrated_at(old)),
            has_same_bytes=self._has_same_bytes(old),
        )
        return judge(old, evidence)

    def is_traced(self, old: PreviousOs) -> bool:
        """Return whether no migration can have changed the disk's name unnoticed."""
        # If a storage was renamed, `VmRecord.os_disk_for_undo` guesses the disk's new name, which the record lacks.
        is_guessed = all(old.volume != recorded.volume for recorded in self.record.old_os_disks)
        if self._dated_history.covers(self.record, old) and not (is_guessed and self._history.migrations):
            return True

        # A migration does not copy a disk on a shared storage, so its name stays.
        storages = or_none(lambda: self._pve.storages(self._vm.node)) or ()
        return any(storage.is_shared and old.volume.startswith(f"{storage.name}:") for storage in storages)

    def may_be_renamed(self, old: PreviousOs) -> bool:
        """Return whether the VM's disks may have been given other names since this OS was replaced."""
        return bool(self.record.migrated_at(old)) or not self.is_traced(old)

    def require_bootable(self, old: PreviousOs) -> None:
        """Raise NodeFailed unless the VM may be rolled back to the volume with this name."""
        match = self.match(old)
        if match.allows_boot:
            return

        vm = self._vm
        if match is Match.MISSING:
            why = f"its previous OS disk is missing from its storage ({old.volume})"
            cure = f"Check that {old.volume.partition(':')[0]} is mounted on {vm.node}."
        else:
            why = f"its previous OS disk was {old.volume}, but {match.value}"
            cure = join_hints(
                "" if self.is_traced(old) else "If a host that the VM was on is off, switch it on and try again.",
                run_hint(f"To see which disks the VM has, run on {vm.node}:", f"qm config {vm.vmid}"),
            )
        raise NodeFailed(f"cannot roll back {vm.title}", why, cure, is_refusal=True)

    def record_without_unidentified_disks(self) -> VmRecord:
        """Return the record for deleting the VM. A disk that may not be an old OS disk counts as the user's in it."""
        # An interrupted deletion lists the disks that it has detached itself, without a time.
        matches = {old.volume: self.match(old) for old in self.list_unused() if old.replaced_at}
        unknown = {volume for volume, match in matches.items() if not (match.allows_deletion or match is Match.MISSING)}

        record = self.record.without_old_disks(unknown) if unknown else self.record
        if record.unfinished_rebuild and record.unfinished_rebuild.old_volume in unknown:
            return record._replace(unfinished_rebuild=record.unfinished_rebuild._replace(old_slot_value=NO_DISK))
        return record

    def _has_same_bytes(self, old: PreviousOs) -> bool | None:
        """Return whether the ZFS volume holds as much data as was recorded for this disk, or None if nothing was.

        An amount that cannot be read counts as different, because None would allow the disk's deletion.
        """
        for disk in self.record.redundant_disks:
            if disk.written_bytes and (disk.volume, disk.replaced_at) == (old.volume, int(old.replaced_at)):
                return or_none(lambda: self._pve.zvol_written_bytes(self._vm.node, old.volume)) == disk.written_bytes
        return None

    @cached_property
    def _dated_history(self) -> MigrationHistory:
        """The history with the difference between the clocks, which takes a request."""
        host_time = or_none(lambda: self._pve.host_time(self._vm.node))
        offset_s = 0 if host_time is None else host_time - self._context.clock.now()
        return self._history._replace(clock_offset_s=offset_s if abs(offset_s) > CLOCK_TOLERANCE_S else 0)
