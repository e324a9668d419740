"""Finds and ranks the hosts and storages that can hold a scratch image. Read-only."""

import posixpath
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox import backup_store
from homelab.errors import or_none
from homelab.model import Drive, StorageState, VolumeRow
from homelab.model.offsite import is_offsite
from homelab.planning.specification.values import get_size_bytes
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.place_reader import PlaceReader

FILE_NAME = "homelab-scratch.raw"
NO_VM = "999999999"
"""The highest VMID. Under the ID of a real VM, `qm rescan` would add the volume to that VM."""
VOLUME_NAME = f"vm-{NO_VM}-homelab-scratch"
VOLUME_KINDS = frozenset({"lvmthin", "zfspool"})


class Site(NamedTuple):
    """A storage that can hold the image: as a sparse `file`, or else as a thin volume."""

    storage: StorageState
    reserve_bytes: int
    file: str = ""

    @property
    def room_bytes(self) -> int:
        return self.storage.free_bytes - self.reserve_bytes

    @property
    def volume(self) -> str:
        return f"{self.storage.name}:{VOLUME_NAME}"


def list_sites(reader: ArchiveReader, host: str) -> list[Site]:
    """Return the host's folders for backups, and its own thin storages. Raises Failed."""
    places = PlaceReader(reader)
    sites = []
    for storage in places.list_storages(host):
        if backup_store.is_store(storage):  # it reports room that its pool may not have
            continue
        if "backup" in storage.content and (place := places.read_place(storage)):
            file = f"{posixpath.dirname(place.folder)}/{host}-{FILE_NAME}"  # a shared folder needs one for each host
            sites.append(Site(storage, places.count_work_reserve(storage), file))
        elif storage.kind in VOLUME_KINDS and "images" in storage.content and places.is_thin(storage):
            sites.append(Site(storage, places.count_work_reserve(storage)))
    return sites


def measure_sites(reader: ArchiveReader, host: str) -> list[Site]:
    """Return the host's sites with the free space that they have now."""
    storages = {storage.name: storage for storage in reader.context.pve.storages(host)}
    sites = list_sites(reader, host)
    return [site._replace(storage=storages[site.storage.name]) for site in sites if site.storage.name in storages]


def rank_sites(sites: list[Site], backup: VolumeRow, drive_bytes: int) -> list[Site]:
    """Return the sites to try, the best first. Pure.

    A backup's size says little about one of its drives, so it decides only the order. A share gets the files only if it
    has the backup already.
    """
    allowed = [site for site in sites if not site.storage.is_shared or site.storage.name == backup.storage]

    def rank(site: Site) -> tuple[int, ...]:
        if site.room_bytes < _estimate_bytes(backup, drive_bytes):
            return 0, site.room_bytes
        return 1, site.file != "", not site.storage.is_shared, site.room_bytes

    return sorted((site for site in allowed if site.room_bytes > 0), key=rank, reverse=True)


def rank_hosts(reader: ArchiveReader, backup: VolumeRow, drive: Drive) -> list[str]:
    """Return the hosts to try: the backup's own if the drive is likely to fit there, and then those with most room."""
    drive_bytes = get_size_bytes(drive)
    rooms = {reader.context.pve.any_connected_host if is_offsite(backup.volume) else backup.host: 0}
    for host in reader.context.online_hosts:
        sites = or_none(partial(list_sites, reader, host)) or []
        if usable := rank_sites(sites, backup, drive_bytes):
            rooms[host] = max(site.room_bytes for site in usable)

    def rank(host: str) -> tuple[bool, int]:
        return host == backup.host and rooms[host] >= _estimate_bytes(backup, drive_bytes), rooms[host]

    return sorted(rooms, key=rank, reverse=True)


def _estimate_bytes(backup: VolumeRow, drive_bytes: int) -> int:
    return min(backup.size_bytes, drive_bytes)
