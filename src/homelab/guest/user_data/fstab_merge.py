"""Merges the fstab that a VM's previous OS saved with that of the current OS and its setup script. Pure functions."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from homelab.guest.storage.fstab import BEFORE_K3S, DATA_MOUNT, LONGHORN_DIR, FstabEntry, parse_fstab
from homelab.guest.storage.paths import is_below
from homelab.guest.user_data.mounts import (
    NUMBERED_DISK,
    SavedMount,
    list_disabled_mounts,
    list_user_entries,
    source_path,
)

HIDES_DATA = "it would hide the files on the data disk"
OTHER_DISK = "the files in that directory are on another disk"
FROM_SCRIPT = "the setup script wrote this entry, but the saved one was kept"
REPLACED = "the changed setup script replaced this entry"


class SavedFstab(NamedTuple):
    """What the previous OS has saved about its mounts."""

    text: str = ""
    uuids: Mapping[str, str] = {}
    """The UUID of each device, by the name that it had in that OS."""
    mounted: Mapping[str, str] = {}
    """The UUID that was mounted at each mount point. It may be incomplete, and is empty up to version 1.8.1."""

    def entries(self) -> dict[str, FstabEntry]:
        """Return the user's entry for each mount point. What was mounted counts for more than what fstab says."""
        entries: dict[str, FstabEntry] = {}
        for entry in self.listed():  # the first entry wins, unless a later one names the disk that was mounted
            if entry.place not in entries or entry.source == self.other_disk_at(entry.place):
                entries[entry.place] = entry

        # If an entry names another UUID than the one that was mounted, replace it with a plain entry for that disk.
        for place, entry in entries.items():
            disk = self.other_disk_at(place)
            if disk and entry.source.startswith("UUID=") and entry.source.replace('"', "") != disk:
                entries[place] = FstabEntry(disk, entry.target)
        return entries

    def listed(self) -> list[FstabEntry]:
        """Return the user's entries, with UUIDs for the device names that may have changed."""
        return [with_uuid_source(entry, self.uuids) for entry in list_user_entries(self.text)]

    def other_disk_at(self, place: str) -> str:
        """Return `UUID=...` if a disk other than the OS disk and the data disk was mounted there, and otherwise ""."""
        uuid = self.mounted.get(place)
        return "" if uuid in (None, self.mounted.get("/"), self.mounted.get(DATA_MOUNT)) else f"UUID={uuid}"

    def had_user_mount(self, place: str) -> bool:
        """Check whether an entry of the user was in effect there. Of several entries, systemd uses the first."""
        entries = [entry for entry in parse_fstab(self.text) if entry.place == place]
        if not any(entry.is_user_entry for entry in entries):
            return False
        if place != LONGHORN_DIR:
            return True

        # Here, the user's entry competes with homelab's, and the UUID that was mounted shows which one has won. It does
        # not show that for a bind mount of the user, whose source may be on the data disk too.
        is_user_bind = entries[0].is_user_entry and entries[0].has("bind")
        if place in self.mounted and not is_user_bind:
            return self.mounted[place] != self.mounted.get(DATA_MOUNT)
        return entries[0].is_user_entry

    def local_disks(self) -> tuple[list[FstabEntry], list[SavedMount]]:
        """Return the entries for local disks and for directories on them, and such entries that are commented out."""
        entries = self.entries().values()
        disks = [entry.place for entry in entries if is_local_disk(entry)]
        active = [entry for entry in entries if entry.place in disks or is_bind_from(entry, disks)]
        return active, [mount for mount in self.unused() if is_local_disk(mount.line)]

    def unused(self) -> list[SavedMount]:
        """Return the entries that homelab has commented out, and those that lost to another one."""
        entries = self.entries()
        losers = (entry for entry in self.listed() if entry.source != entries[entry.place].source)
        return [*list_disabled_mounts(self.text), *(SavedMount(entry, OTHER_DISK) for entry in losers)]


class ScriptFstab(NamedTuple):
    """What the setup script did to fstab."""

    before: str
    after: str
    outdated: Mapping[str, str] = {}
    """The entries that the previous script wrote, by mount point. Empty unless the script has changed."""

    def entries(self, uuids: Mapping[str, str]) -> dict[str, FstabEntry]:
        """Return the entries that the script has added or edited, by mount point."""
        existing = list_user_entries(self.before)
        written = (entry for entry in list_user_entries(self.after) if entry not in existing)
        return {entry.place: with_uuid_source(entry, uuids) for entry in written}


class Choice(NamedTuple):
    """The result of the merge for one mount point."""

    entry: FstabEntry | None
    """The entry to use, if any."""
    rejected: tuple[SavedMount, ...] = ()


def choose_entries(
    saved: SavedFstab, present: str, script: ScriptFstab, uuids: Mapping[str, str], occupied: Collection[str]
) -> dict[str, Choice]:
    """Return the choice for each mount point whose lines in the fstab `present` have to be replaced.

    `uuids` are those of the current OS's devices. Nothing may be mounted at the `occupied` directories.
    """
    saved_entries = saved.entries()
    script_entries = script.entries(uuids)
    # The list is reversed, so that the first entry for a mount point wins, as it does in systemd.
    present_entries = {entry.place: with_uuid_source(entry, uuids) for entry in reversed(list_user_entries(present))}

    choices = {}
    for place in saved_entries | script_entries | present_entries:
        previous = saved_entries.get(place)
        scripted = script_entries.get(place)
        current = present_entries.get(place)
        if place in occupied:
            hiding = (previous, scripted or current)
            choices[place] = Choice(None, tuple(SavedMount(entry, HIDES_DATA) for entry in hiding if entry))
        elif scripted:
            choices[place] = _choose(previous, scripted, parse_fstab(script.outdated.get(place, "")))
        elif previous and current and _is_other_disk(previous, current):
            choices[place] = Choice(previous, (SavedMount(current, OTHER_DISK),))
        elif current is None or place == LONGHORN_DIR:  # homelab's own entry for Longhorn has to go
            choices[place] = Choice(current or previous)
    return choices


def _choose(saved: FstabEntry | None, script: FstabEntry, outdated: Collection[FstabEntry]) -> Choice:
    """Choose between the saved entry and the script's.

    If they conflict, the saved one wins, unless the previous script wrote it and the files would stay the same. The
    script's swap entry always wins.
    """
    if saved is None or script.kind == "swap" or saved.is_same_mount(script):
        return Choice(script)
    if _is_other_disk(saved, script):
        return Choice(saved, (SavedMount(script, OTHER_DISK),))
    if any(map(saved.is_same_mount, outdated)):
        return Choice(script, (SavedMount(saved, REPLACED),))
    return Choice(saved, (SavedMount(script, FROM_SCRIPT),))


def _is_other_disk(saved: FstabEntry, other: FstabEntry) -> bool:
    """Check whether `other` would show different files. Only a share can move and still be the same."""
    is_local = any(is_local_disk(entry) or entry.has("bind") for entry in (saved, other))
    return is_local and saved.source != other.source


def is_local_disk(entry: FstabEntry) -> bool:
    return entry.kind == "zfs" or (entry.kind != "swap" and source_path(entry).startswith("/dev/"))


def is_bind_from(entry: FstabEntry, directories: Collection[str]) -> bool:
    return entry.kind != "swap" and is_below(source_path(entry), directories)


def with_uuid_source(entry: FstabEntry, uuids: Mapping[str, str]) -> FstabEntry:
    """Return the entry with `UUID=...` in place of a device name such as /dev/sdb1, if that UUID is known."""
    uuid = uuids.get(entry.source) if NUMBERED_DISK.fullmatch(entry.source) and entry.kind != "swap" else None
    return entry._replace(source=f"UUID={uuid}") if uuid else entry


def with_mounts(fstab: str, mounts: Collection[SavedMount], replacing: Collection[str] = ()) -> str:
    """Return the fstab with these mounts in place of its entries for the mount points `replacing`.

    Each mount is in it once, and as a comment only if it is not in use. `nofail` keeps it from blocking a boot.
    """
    rows = [
        row
        for row in fstab.splitlines()
        if not list_disabled_mounts(row) and not any(entry.place in replacing for entry in parse_fstab(row))
    ]
    for entry in (mount.line for mount in mounts if not mount.obstacle):
        rows.append(str(entry if entry.kind == "swap" else entry.with_options("nofail", *BEFORE_K3S)))

    # Every other mount follows as a comment, including those that were commented out before.
    written = parse_fstab("\n".join(rows))
    for mount in (*mounts, *list_disabled_mounts(fstab)):
        if not any(map(mount.line.is_same_mount, written)):
            written.append(mount.line)
            rows.append(f"# {mount.line} # homelab: {mount.obstacle}")
    return "\n".join([*rows, ""])
