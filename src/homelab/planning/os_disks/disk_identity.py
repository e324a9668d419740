"""Decides which volume is the old OS disk that a VM's notes name. Pure.

A name proves nothing. Proxmox reuses the names of deleted disks, and a migration may give a disk the name that another
one had. So the name is first traced through the VM's migrations, and the volume is then compared with the notes.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from homelab.model import MIB, PreviousOs, VmConfig, VmRecord, VolumeRow
from homelab.model.downtime import SpareDisk
from homelab.model.sizes import format_size
from homelab.model.vm_record import NO_DISK

SHUTDOWN_S = 3_600
"""How long the old OS may have kept writing while it shut down. For a file, a storage reports the last write."""
EXTENT_MIB = 4
"""LVM rounds a volume up to whole extents, while the VM's config has the size that was asked for."""

# --- tracing names ----------------------------------------------------------------------------------------------------


class Migration(NamedTuple):
    """One move of a VM to another node. Times are on the hosts' clock."""

    started_at: int
    ended_at: int
    new_names: Mapping[str, str]
    """The name on the target of each volume that was copied."""


class MigrationHistory(NamedTuple):
    """All migrations of a VM since the hosts' time `known_since`, oldest first."""

    migrations: tuple[Migration, ...] = ()
    known_since: float = 0
    clock_offset_s: float = 0
    """How far the hosts' clock is ahead of this machine's, which dates the rebuilds."""

    def named_at(self, record: VmRecord, old: PreviousOs) -> float:
        """Return the hosts' time at which the disk had the name that is in the record."""
        return record.migrated_at(old) or old.replaced_at + self.clock_offset_s

    def covers(self, record: VmRecord, old: PreviousOs) -> bool:
        """Return whether the history goes back far enough to have every migration that could have renamed the disk."""
        return self.known_since <= self.named_at(record, old)


def follow_migrations(record: VmRecord, history: MigrationHistory) -> VmRecord:
    """Return the record with the names that its old OS disks have after these migrations. Safe to repeat."""
    names: dict[str, str] = {}
    migrated_disks = dict(record.migrated_disks)
    for old in record.old_os_disks:
        volume, migrated_at = _trace(record, old, history)
        is_taken = volume in names.values()  # by a newer disk, because those come first
        names.setdefault(old.volume, NO_DISK if is_taken else volume)
        migrated_disks[int(old.replaced_at)] = migrated_at

    def rename(volume: str) -> str:
        return names.get(volume, volume)

    if (rebuild := record.unfinished_rebuild) and rename(rebuild.old_volume) != rebuild.old_volume:
        # The copy may have another format than the original, so the recorded one is dropped.
        _, *old_options = rebuild.old_slot_value.split(",")
        options = [option for option in old_options if not option.startswith("format=")]
        record = record._replace(
            unfinished_rebuild=rebuild._replace(old_slot_value=",".join((rename(rebuild.old_volume), *options)))
        )
    return record._replace(
        replaced_systems=tuple(old._replace(volume=rename(old.volume)) for old in record.replaced_systems),
        disks_with_unsaved_files=frozenset(map(rename, record.disks_with_unsaved_files)),
        redundant_disks=frozenset(disk._replace(volume=rename(disk.volume)) for disk in record.redundant_disks),
        migrated_disks=migrated_disks,
    )


def _trace(record: VmRecord, old: PreviousOs, history: MigrationHistory) -> tuple[str, int]:
    """Return the disk's current name, and the end of the last migration that copied it, or 0."""
    volume = old.volume
    migrated_at = record.migrated_at(old)
    if not history.covers(record, old):  # a name cannot be traced across a gap
        return volume, migrated_at

    for migration in history.migrations:
        is_older_than_name = migration.started_at < history.named_at(record, old)
        is_already_followed = migration.ended_at <= record.migrated_at(old)
        if is_older_than_name or is_already_followed:
            continue
        if volume in migration.new_names:
            volume = migration.new_names[volume]
            migrated_at = migration.ended_at
        elif volume in migration.new_names.values():  # the disk was gone, and another one got its name
            volume = NO_DISK
    return volume, migrated_at


# --- comparing a volume with the notes --------------------------------------------------------------------------------


class Match(Enum):
    """Whether a volume is an old OS disk. The value gives the reason."""

    PROVEN = "it has not changed since the rebuild"
    LIKELY = "Proxmox cannot show that it is unchanged since the rebuild"
    UNCERTAIN = "it may have been changed or replaced since the rebuild"
    AMBIGUOUS = "a migration may have swapped its name with another disk's, and the VM's task history is incomplete"
    OTHER = "another disk has that name now"
    MISSING = "it is missing from its storage"

    @property
    def allows_deletion(self) -> bool:
        return self in (Match.PROVEN, Match.LIKELY)

    @property
    def allows_boot(self) -> bool:
        """A disk that has changed may be booted, because the user may have repaired its OS."""
        return self.allows_deletion or self is Match.UNCERTAIN


class VolumeEvidence(NamedTuple):
    """What Proxmox reports about the volume that has the name of an old OS disk."""

    unused: Sequence[VolumeRow] | None
    """The VM's unused disks on that storage, or None if they cannot be listed."""
    is_traced: bool
    """No migration can have changed the name unnoticed."""
    named_at: float
    """The hosts' time at which the old OS disk had this name."""
    was_copied: bool = False
    """A migration has copied the disk since the rebuild, so the volume is newer than the OS on it."""
    has_same_bytes: bool | None = None
    """Whether a ZFS volume holds exactly as much data as after the rebuild. Proxmox does not report its age."""


def judge(old: PreviousOs, evidence: VolumeEvidence) -> Match:
    """Return whether the volume with this name is still the old OS disk."""
    if evidence.unused is None:
        return Match.UNCERTAIN if evidence.is_traced else Match.AMBIGUOUS

    row = next((row for row in evidence.unused if row.volume == old.volume), None)
    if row is None:
        return Match.MISSING
    if old.size != "?" and not _has_size_of(old, row):  # "?" is an unknown size
        return Match.OTHER

    is_swap_ruled_out = evidence.has_same_bytes or evidence.is_traced
    name_known_at = evidence.named_at if evidence.was_copied else old.replaced_at
    if not is_swap_ruled_out and _may_be_swapped(old, row, evidence.unused, name_known_at):
        return Match.AMBIGUOUS
    if evidence.has_same_bytes or (is_disk_of(old, row) and not evidence.was_copied):
        return Match.PROVEN
    return _judge_unproven(old, row, evidence)


def identify_spare(spare: SpareDisk, history: MigrationHistory, unused: Sequence[VolumeRow]) -> str:
    """Return the spare disk's current name, or an empty string if in doubt, since a setup script may format it."""
    disk = PreviousOs(spare.volume, spare.size, spare.detached_at)
    blank = VmRecord(VmConfig({}))  # the name is traced from the start each time
    if not history.covers(blank, disk):
        return ""
    volume, migrated_at = _trace(blank, disk, history)
    evidence = VolumeEvidence(
        unused, is_traced=True, named_at=migrated_at or spare.detached_at, was_copied=bool(migrated_at)
    )
    return volume if judge(disk._replace(volume=volume), evidence).allows_deletion else ""


def _judge_unproven(old: PreviousOs, row: VolumeRow, evidence: VolumeEvidence) -> Match:
    """Judge a volume that has the right name and size by its age, when nothing proves that it is unchanged."""
    if row.changed_at is None:  # ZFS and Ceph report no time
        # Another amount of data suggests a write, unless a migration's copy explains it. None means unknown.
        seems_written_to = evidence.has_same_bytes is False and not evidence.was_copied
        return Match.UNCERTAIN if seems_written_to else Match.LIKELY

    if row.changed_at <= evidence.named_at + (0 if evidence.was_copied else _slack_s(old)):
        return Match.LIKELY
    # The volume is too new. A file may only have been written to, but any other volume was created at that time.
    return Match.OTHER if evidence.is_traced and not _is_file(old) else Match.UNCERTAIN


def _may_be_swapped(old: PreviousOs, row: VolumeRow, unused: Sequence[VolumeRow], since: float) -> bool:
    """Return whether a migration after `since` can have copied both this volume and another one of its size."""
    # Such a copy is newer than that, and a volume without a time may be.
    possible_copies = [other for other in unused if other.changed_at is None or other.changed_at > since]
    rivals = (other for other in possible_copies if other != row and other.size_bytes == row.size_bytes)

    # If this volume is old enough to pass for the disk, it can only have been copied just after the rebuild. A rival
    # from the same migration would then be old enough too.
    if is_disk_of(old, row):
        rivals = (other for other in rivals if is_disk_of(old._replace(volume=other.volume), other))
    return row in possible_copies and any(rivals)


def is_disk_of(old: PreviousOs, row: VolumeRow) -> bool:
    """Return whether the volume has the name and size of the old OS disk, and is old enough to be that disk."""
    is_old_enough = row.changed_at is not None and row.changed_at <= old.replaced_at + _slack_s(old)
    return row.volume == old.volume and _has_size_of(old, row) and is_old_enough


def _has_size_of(old: PreviousOs, row: VolumeRow) -> bool:
    """Return whether the volume has the size of the old OS disk. Unless it is a file, it may have been rounded up."""
    max_added_mib = 0 if _is_file(old) else EXTENT_MIB - 1
    sizes_before_rounding = {format_size(row.size_bytes - added_mib * MIB) for added_mib in range(max_added_mib + 1)}
    return old.size in sizes_before_rounding


def _slack_s(old: PreviousOs) -> int:
    return SHUTDOWN_S if _is_file(old) else 0


def _is_file(old: PreviousOs) -> bool:
    return "/" in old.volume
