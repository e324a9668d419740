"""Reads the storages of all hosts as places for homelab's archives."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from homelab.clients.proxmox import backup_store
from homelab.clients.proxmox.backup_store import Store
from homelab.clients.proxmox.disks import SYSTEM_PATH, StorageDisks, read_metadata_percent, read_storage_disks
from homelab.clients.proxmox.parsers import Row, get_text
from homelab.clients.proxmox.queries.storages import GUEST_CONTENT
from homelab.clients.proxmox.storage_places import BOOT_STORAGE, find_backup_folder, list_on_boot_disk
from homelab.context import Context
from homelab.errors import Failed, or_none
from homelab.model import StorageState, VolumeRow
from homelab.model.archive import Archive
from homelab.planning.specification import pool_room
from homelab.planning.specification.storage_space import THIN_KINDS
from homelab.runtime.shared_reads import SharedReads
from homelab.runtime.thread_pool import ThreadPool
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import find_address
from homelab.volume_backups.places import FolderPlace, Place, StorePlace

ROOT_POOL = "rpool"
"""The ZFS pool that Proxmox's installer creates. It holds both `local` and `local-zfs`."""


@dataclass(frozen=True)
class PlaceReader:
    """Reads each fact only once, as long as it has the same `archives`. It changes nothing."""

    archives: ArchiveReader

    @property
    def context(self) -> Context:
        return self.archives.context

    @property
    def reads(self) -> SharedReads:
        return self.archives.reads

    # --- storages ---

    def read_storages(self, host: str) -> Sequence[StorageState]:
        """Return all storages of a host. Raises Failed."""
        storages = self.reads.get(f"storages of {host}", lambda: self.context.pve.storages(host))
        return [storage._replace(host=host) for storage in storages]

    def list_storages(self, host: str) -> Sequence[StorageState]:
        """Return the active storages of a host. Raises Failed."""
        return [storage for storage in self.read_storages(host) if storage.is_active]

    def list_stores(self, host: str) -> list[Store]:
        """Return the store that each pool of the host has, or would get. Raises Failed."""
        return [
            Store(pool, self.read_settings(pool.name)) for pool in backup_store.list_pools(self.read_storages(host))
        ]

    def find_store(self, storage: StorageState) -> Store | None:
        """Return None unless this storage is a store whose pool is active. Raises Failed."""
        stores = self.list_stores(storage.host) if backup_store.is_store(storage) else []
        return next((store for store in stores if store.name == storage.name), None)

    def is_thin(self, storage: StorageState) -> bool:
        """Return whether a new disk on the storage takes only the space that is written. Raises Failed."""
        if storage.kind == "zfspool":
            return get_text(self.read_settings(storage.name), "sparse") == "1"
        return storage.kind in THIN_KINDS

    def read_disks(self, host: str) -> StorageDisks:
        def read() -> StorageDisks:
            return or_none(lambda: read_storage_disks(self.context.pve, host)) or StorageDisks({}, frozenset())

        return self.reads.get(f"disks of {host}", read)

    def read_settings(self, storage: str) -> Row:
        """Return the entry of storage.cfg with this name. Raises Failed."""
        rows = self.reads.get("storage settings", lambda: self.context.pve.storage_settings(""))
        return next((row for row in rows if get_text(row, "storage") == storage), {})

    def is_served_by(self, storage: StorageState, host: str) -> bool:
        """Return whether a share, or a folder of another host, is known to be on this host's disks. Raises Failed."""
        if storage.kind == "dir":
            return self._is_exported_by(storage, host)

        server = get_text(self.read_settings(storage.name), "server").lower()
        if not server:
            return False
        addresses = ("127.0.0.1", find_address(self.context, host))
        if server.partition(".")[0] in (host.lower(), "localhost") or server in addresses:
            return True
        bridges = self.reads.get(f"bridges of {host}", lambda: self.context.pve.bridges(host))
        return any(bridge.cidr.partition("/")[0] == server for bridge in bridges)

    def _is_exported_by(self, folder: StorageState, host: str) -> bool:
        """Return whether this host has the disk of a folder that the others mount through their fstab."""
        if folder.name == BOOT_STORAGE:
            return False
        if not any(
            (one.name, one.total_bytes) == (folder.name, folder.total_bytes) for one in self.list_storages(host)
        ):
            return False
        if folder.name not in self.read_disks(host).by_storage:
            return False
        return folder.is_shared or folder.name not in self.read_disks(folder.host).by_storage

    # --- places ---

    def list_places(self) -> list[Place]:
        """Return the storages that are a mounted folder for backups. A shared one appears for each host."""

        def read() -> list[Place]:
            with ThreadPool() as pool:
                storages = self.archives.list_all().storages
                places = pool.map(lambda one: or_none(partial(self.read_place, one)), storages)
                return [place for place in places if place]

        return self.reads.get("places", read)

    def find_place(self, archive: Archive) -> Place | None:
        """Return the place that has this archive, if that can be read."""
        storage = self.archives.find_storage(archive.host, archive.storage)
        return or_none(partial(self.read_place, storage)) if storage else None

    def list_holding(self, archives: Iterable[Archive]) -> list[Place]:
        """Return each place that has one of these archives once, unless it cannot be read."""
        one_of_each = {(archive.host, archive.storage): archive for archive in archives}
        return [place for archive in one_of_each.values() if (place := self.find_place(archive))]

    def count_work_reserve(self, storage: StorageState) -> int:
        """Return what temporary work, a restore or a move leaves free on a storage whose `host` is set."""
        nearby = (one for one in self.archives.list_all().archives if storage.is_shared or one.host == storage.host)
        for place in self.list_holding(nearby):
            if place.holds_guests and place.draws_on(storage):
                return pool_room.FOR_WORK_BESIDE_ARCHIVES.count_bytes(place.pool_bytes)
        return pool_room.FOR_WORK.count_bytes(storage.total_bytes)

    def read_place(self, storage: StorageState) -> Place | None:
        """Return None unless the storage is a mounted folder or a store. Raises Failed."""
        if backup_store.is_store(storage):
            store = self.find_store(storage)
            return self.read_store(store) if store else None

        settings = self.read_settings(storage.name)
        neighbours = self.list_storages(storage.host)
        if not get_text(settings, "path") or storage.name in list_on_boot_disk(neighbours):  # PBS has no path
            return None

        datasets = self._list_datasets_beside(storage)
        return FolderPlace(
            storage,
            folder=find_backup_folder(settings),
            pool=[storage, *datasets],
            pool_bytes=storage.total_bytes + sum(map(_get_used_bytes, datasets)),
            free_bytes=storage.free_bytes,
            holds_guests=any(map(self._list_guest_disks, [storage, *datasets])),
            archives=self._list_archives(storage),
            is_often_off=self._is_often_off(storage),
        )

    def read_store(self, store: Store) -> Place:
        """Return the place that a store is, or would be once it is created. Raises Failed."""
        pool = store.pool
        neighbours = self.list_storages(pool.host)
        planned = pool._replace(name=store.name, kind="dir", is_active=False, free_bytes=0, total_bytes=0)
        storage = next((one for one in neighbours if one.name == store.name), planned)

        folders = [one for one in neighbours if "backup" in one.content and pool in self._list_datasets_beside(one)]
        datasets = self._list_datasets(pool.host, store.location) if store.is_zfs else []
        members = [pool, *(one for one in datasets if one != pool), *folders]
        return StorePlace(
            storage,
            folder=f"{store.path}/dump",
            pool=members,
            pool_bytes=pool.total_bytes + max(map(_get_used_bytes, folders), default=0),
            free_bytes=pool.free_bytes,
            holds_guests=any(map(self._list_guest_disks, members)),
            archives=self._list_archives(storage),
            is_often_off=self._is_often_off(pool),
        )

    def find_metadata_problem(self, store: Store) -> str:
        """Return why the metadata of a store's pool rules it out, or "". Full metadata stops an LVM-thin pool too."""
        if store.is_zfs:
            return ""
        read = partial(read_metadata_percent, self.context.pve, store.pool.host, store.location)
        try:
            percent = self.reads.get(f"metadata of {store.name}", read)
        except Failed as error:
            return f"its metadata cannot be read ({error})"
        return f"its metadata is {percent:.0f}% full" if percent > 100 - pool_room.FOR_NEW_ARCHIVE.percent else ""

    def _list_datasets_beside(self, folder: StorageState) -> list[StorageState]:
        """Return the ZFS storages that share a pool with this folder. A pool is mounted under its name."""
        path = get_text(self.read_settings(folder.name), "path")
        return self._list_datasets(folder.host, ROOT_POOL if path == SYSTEM_PATH else path.strip("/"))

    def _list_datasets(self, host: str, dataset: str) -> list[StorageState]:
        """Return the ZFS storages in this dataset's pool. Each reports its own usage, and the pool's free space."""
        pool = dataset.partition("/")[0]
        storages = (one for one in self.list_storages(host) if one.kind == "zfspool")
        return [one for one in storages if get_text(self.read_settings(one.name), "pool").partition("/")[0] == pool]

    def _list_archives(self, storage: StorageState) -> list[Archive]:
        archives = (one for one in self.archives.list_all().archives if one.storage == storage.name)
        return [archive for archive in archives if storage.is_shared or archive.host == storage.host]

    def _is_often_off(self, storage: StorageState) -> bool:
        blocks = [block for block in self.context.config.nodes if block.home == storage.host and not storage.is_shared]
        return any(block.is_often_off or not block.is_enabled for block in blocks)

    def _list_guest_disks(self, storage: StorageState) -> list[VolumeRow]:
        if not storage.content & GUEST_CONTENT:
            return []
        key = f"content of {storage.name} on {'all hosts' if storage.is_shared else storage.host}"
        return self.reads.get(key, lambda: self.context.pve.list_guest_disks(storage.host, storage.name))


def _get_used_bytes(storage: StorageState) -> int:
    return storage.total_bytes - storage.free_bytes
