"""Chooses the storage for a VM's next archive: the safest one that has room. Pure."""

from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

from homelab.model import GIB, StorageState, VolumeRow
from homelab.volume_backups.retention import list_expendable, select_to_free

MIN_FREE_BYTES = 16 * GIB
MIN_FREE_PERCENT = 25
MAX_POOL_PERCENT = 20
"""The part of a pool with guests' disks that homelab's archives may take. A full pool stops those guests."""
FULL_POOL_PERCENT = 90
GROWTH_PERCENT = 25


class Survival(IntEnum):
    """The worst loss that an archive survives in its place."""

    MISTAKE = 0
    """It is on the same drive as the data."""
    UNKNOWN = 1
    """It is on the same host, and Proxmox does not say on which drive."""
    DRIVE = 2
    HOST = 3


class Place(NamedTuple):
    """A storage that can take homelab's archives."""

    storage: StorageState
    folder: str
    pool_bytes: int
    """The size of the storage, or of the ZFS pool whose free space it shares."""
    holds_guests: bool = False
    archives: Sequence[VolumeRow] = ()
    """homelab's archives of all VMs on it, newest first."""
    is_often_off: bool = False

    @property
    def room_bytes(self) -> int:
        """How much a new archive may take. It is negative if the storage is fuller than it should be."""
        reserve_bytes = max(self.pool_bytes * MIN_FREE_PERCENT // 100, MIN_FREE_BYTES)
        room_bytes = self.storage.free_bytes - reserve_bytes
        if not self.holds_guests:
            return room_bytes
        taken_bytes = sum(row.size_bytes for row in self.archives)
        return min(room_bytes, self.pool_bytes * MAX_POOL_PERCENT // 100 - taken_bytes)

    @property
    def excess_bytes(self) -> int:
        """How much has to go for the safety of the guests on its pool, or 0."""
        wanted_bytes = self.pool_bytes * (100 - FULL_POOL_PERCENT) // 100 + 1
        return max(wanted_bytes - self.storage.free_bytes, 0) if self.holds_guests else 0


class Choice(NamedTuple):
    """Where a VM's next archive goes."""

    place: Place
    survival: Survival
    limit_bytes: int
    displaced: Sequence[VolumeRow] = ()
    """The older archives of the VM that have to go first."""


def describe_storage(storage: StorageState) -> str:
    return storage.name if storage.is_shared else f"{storage.name} on {storage.host}"


def describe_storages(storages: Iterable[StorageState]) -> str:
    """Return the name of the only storage, a count of several, or ""."""
    titles = set(map(describe_storage, storages))
    return f"{len(titles)} storages" if len(titles) > 1 else "".join(titles)


def describe_survival(survival: Survival) -> str:
    return {
        Survival.MISTAKE: "the backups survive a mistake, but not a dead drive",
        Survival.UNKNOWN: "the backups survive a mistake, but perhaps not a dead drive",
        Survival.DRIVE: "the backups survive a dead drive, but not a dead host",
        Survival.HOST: "the backups survive a dead drive or a dead host",
    }[survival]


def list_sizes(estimate_bytes: int, archives: Sequence[VolumeRow]) -> list[int]:
    """Return the sizes to find room for, in turn. `archives` are those of the VM, newest first.

    The estimate misses deleted files that the guest has not trimmed. If the last archive was larger, the next may be
    too, and would fail at its limit every night. But the VM's data may also have shrunk.
    """
    if archives and archives[0].size_bytes > estimate_bytes:
        return [archives[0].size_bytes * (100 + GROWTH_PERCENT) // 100, estimate_bytes]
    return [estimate_bytes]


def choose_place(
    places: Iterable[tuple[Place, Survival]],
    archives: Sequence[VolumeRow],
    needed_bytes: int,
    failing: Collection[str] = (),
) -> Choice | None:
    """Return the best place that has room, or gets it once some of the VM's `archives`, newest first, are deleted.

    The `failing` places come last, because a storage with room may still refuse every write.
    """

    def rank(candidate: tuple[Place, Survival]) -> tuple[int, ...]:
        place, survival = candidate
        is_usual = any(row in place.archives for row in archives[:1])
        is_on_nas = place.storage.is_shared and survival is Survival.HOST
        works = describe_storage(place.storage) not in failing
        return works, survival, is_on_nas, not place.is_often_off, not place.holds_guests, is_usual, place.room_bytes

    for place, survival in sorted(places, key=rank, reverse=True):
        expendable = [row for row in list_expendable(archives) if row in place.archives]
        displaced = select_to_free(expendable, needed_bytes - place.room_bytes)
        limit_bytes = place.room_bytes + sum(row.size_bytes for row in displaced)
        if limit_bytes >= needed_bytes:
            return Choice(place, survival, limit_bytes, displaced)
    return None
