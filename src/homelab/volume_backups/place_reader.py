"""Reads what the decisions about backups need: the apps' data, the archives, the storages and their drives."""

import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from homelab.clients.proxmox import backup_store, backups
from homelab.clients.proxmox.backup_store import Store
from homelab.clients.proxmox.backups import BackupListing, LastBackup
from homelab.clients.proxmox.disks import SYSTEM_PATH, StorageDisks, read_metadata_percent, read_storage_disks
from homelab.clients.proxmox.nightly_unit import LOCAL_SHELL, Destination, format_login, parse_archive_name
from homelab.clients.proxmox.parsers import AgentFileSystem, BackupJob, Row, get_text
from homelab.clients.proxmox.queries.storages import GUEST_CONTENT
from homelab.clients.proxmox.storage_places import BOOT_STORAGE, find_backup_folder, list_on_boot_disk
from homelab.context import Context
from homelab.errors import Failed, or_none
from homelab.guest.access.qemu_agent import query_agent
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.parsers import parse_errors_for
from homelab.k3s_manager.workloads.pod_health import VOLUMES
from homelab.model import Drive, Facts, NodeFacts, StorageState, VmFacts, VolumeRow
from homelab.planning.os_disks.attached_os import list_extra_drives
from homelab.planning.specification.storage_space import THIN_KINDS
from homelab.planning.specification.values import get_size_bytes
from homelab.runtime.shared_reads import SharedReads
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.volume_backups.app_data import AppData, find_app_data, find_drive, find_main_drive, find_mounted_drive
from homelab.volume_backups.places import STORE_RESERVE_PERCENT, Place, StoreFacts, Survival
from homelab.volume_backups.retention import History

ROOT_POOL = "rpool"
"""The ZFS pool that Proxmox's installer creates. It holds both `local` and `local-zfs`."""
WORKLOADS = {
    "CronJob": "/apis/batch/v1/cronjobs",
    "Deployment": "/apis/apps/v1/deployments",
    "StatefulSet": "/apis/apps/v1/statefulsets",
}
"""The apps that may have data without a pod. The items of a list do not have their kind."""


def _get_used_bytes(storage: StorageState) -> int:
    return storage.total_bytes - storage.free_bytes


def _drop_repeats(rows: Sequence[VolumeRow]) -> tuple[VolumeRow, ...]:
    """Keep one row for each of homelab's archives, because two storages may show one folder. A protected one wins."""
    by_name: dict[str, VolumeRow] = {}
    for row in sorted(rows, key=lambda row: not row.is_protected):
        by_name.setdefault(row.volume.rpartition("/")[2], row)
    kept = set(by_name.values())
    return tuple(row for row in rows if row in kept or not parse_archive_name(row.volume))


@dataclass(frozen=True)
class ArchiveReader:
    """Reads the backups and storages of all hosts, each fact only once. It changes nothing."""

    context: Context
    reads: SharedReads = field(default_factory=SharedReads)

    # --- archives ---

    def list_all(self) -> BackupListing:
        def read() -> BackupListing:
            cluster = self.context.cluster
            listing = backups.list_all_backups(self.context.pve, self.context.online_hosts)
            offline = [f"{host} is offline" for host in sorted(cluster.offline_names if cluster else ())]
            return listing._replace(rows=_drop_repeats(listing.rows), uncertainties=(*listing.uncertainties, *offline))

        return self.reads.get("all backups", read)

    def find_last(self, vm: VmFacts) -> LastBackup:
        def read() -> LastBackup:
            return backups.find_last_backup(self.context.pve, vm, vm_notes.read(vm.config).data_disk, self.list_all())

        return self.reads.get(f"last backup of {vm.vmid}", read)

    def list_own(self, vm: VmFacts) -> list[VolumeRow]:
        """Return homelab's archives of this very VM, newest first. An empty replacement may have the old UUID."""
        inherited = {row.volume for row in self.find_last(vm).inherited}
        nightly = backups.list_nightly(self.list_all(), vm.config.uuid)
        return [row for row in nightly if row.vmid == vm.vmid and row.volume not in inherited]

    def list_histories(self, nodes: Iterable[NodeFacts]) -> list[History]:
        """Return homelab's archives of each of these VMs that is known to still have its data."""
        living = (node.vm for node in nodes if node.vm and node.vm.status.is_running_or_paused and not node.lost_disks)
        return [self.list_own(vm) for vm in living if backups.list_nightly(self.list_all(), vm.config.uuid)]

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

    def find_storage(self, host: str, name: str) -> StorageState | None:
        """Return a storage for backups, if it could be listed."""
        return next((one for one in self.list_all().storages if (one.host, one.name) == (host, name)), None)

    def is_thin(self, storage: StorageState) -> bool:
        """Return whether a new disk on the storage takes only the space that is written. Raises Failed."""
        if storage.kind == "zfspool":
            return get_text(self.read_settings(storage.name), "sparse") == "1"
        return storage.kind in THIN_KINDS

    def read_disks(self, host: str) -> StorageDisks:
        def read() -> StorageDisks:
            return or_none(lambda: read_storage_disks(self.context.pve, host)) or StorageDisks({}, frozenset())

        return self.reads.get(f"disks of {host}", read)

    def list_places(self) -> list[Place]:
        """Return the storages that are a mounted folder for backups. A shared one appears for each host."""

        def read() -> list[Place]:
            with ThreadPool() as pool:
                places = pool.map(lambda one: or_none(partial(self.read_place, one)), self.list_all().storages)
                return [place for place in places if place]

        return self.reads.get("places", read)

    def find_place(self, row: VolumeRow) -> Place | None:
        """Return the place that has this archive, if that can be read."""
        storage = self.find_storage(row.host, row.storage)
        return or_none(partial(self.read_place, storage)) if storage else None

    def reach(self, place: Place, host: str) -> Destination:
        """Return how root on this host gets to the place's folder."""
        target = place.storage.host
        if target == host:
            return Destination(LOCAL_SHELL, place.folder)
        return Destination(self.format_login(target), place.folder)

    def reach_host(self, host: str, words: Sequence[str]) -> tuple[str, Sequence[str]]:
        """Return where and how to run a command for this host. One that `.env` does not name is reached by another."""
        pve = self.context.pve
        if host in pve.links:
            return host, words
        return pve.any_connected_host, [*self.format_login(host), shlex.join(words)]

    def format_login(self, host: str) -> list[str]:
        """Return the words with which root on any other host logs in to this one."""
        return format_login(host, self._find_address(host))

    def _find_address(self, host: str) -> str:
        members = self.context.cluster.members if self.context.cluster else ()
        return next((member.address for member in members if member.name == host), "") or host

    def is_served_by(self, storage: StorageState, host: str) -> bool:
        """Return whether a share, or a folder of another host, is known to be on this host's disks. Raises Failed."""
        if storage.kind == "dir":
            return self._is_exported_by(storage, host)

        server = get_text(self.read_settings(storage.name), "server").lower()
        if not server:
            return False
        if server.partition(".")[0] in (host.lower(), "localhost") or server in ("127.0.0.1", self._find_address(host)):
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
        store_names = [backup_store.format_name(one.name, one.host) for one in datasets]
        return Place(
            storage,
            folder=find_backup_folder(settings),
            pool_bytes=storage.total_bytes + sum(map(_get_used_bytes, datasets)),
            holds_guests=any(map(self._list_guest_disks, [storage, *datasets])),
            archives=self._list_archives(storage),
            is_often_off=self._is_often_off(storage),
            beside_bytes=sum(_get_used_bytes(one) for one in neighbours if one.name in store_names),
        )

    def read_store(self, store: Store) -> Place:
        """Return the place that a store is, or would be once it is created. Raises Failed."""
        pool = store.pool
        neighbours = self.list_storages(pool.host)
        planned = pool._replace(name=store.name, kind="dir", is_active=False, free_bytes=0, total_bytes=0)
        storage = next((one for one in neighbours if one.name == store.name), planned)
        folders = [one for one in neighbours if "backup" in one.content and pool in self._list_datasets_beside(one)]

        archives = self._list_archives(storage)
        histories = defaultdict(list)
        for row in archives:
            histories[row.volume.rpartition("-")[2]].append(row)  # each name ends in the mark of its VM

        promised_bytes = sum(row.size_bytes for row in self._list_guest_disks(pool))
        return Place(
            storage,
            folder=f"{store.path}/dump",
            pool_bytes=pool.total_bytes + max(map(_get_used_bytes, folders), default=0),
            holds_guests=True,
            archives=archives,
            is_often_off=self._is_often_off(pool),
            beside_bytes=sum(row.size_bytes for folder in folders for row in self._list_archives(folder)),
            store=StoreFacts(pool, promised_bytes, list(histories.values())),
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
        return f"its metadata is {percent:.0f}% full" if percent > 100 - STORE_RESERVE_PERCENT else ""

    def _list_datasets_beside(self, folder: StorageState) -> list[StorageState]:
        """Return the ZFS storages that share a pool with this folder.

        A pool is mounted under its name. Each of its datasets reports its own usage, and the pool's free space.
        """
        path = get_text(self.read_settings(folder.name), "path")
        pool = ROOT_POOL if path == SYSTEM_PATH else path.strip("/").partition("/")[0]
        datasets = (one for one in self.list_storages(folder.host) if one.kind == "zfspool")
        return [one for one in datasets if get_text(self.read_settings(one.name), "pool").partition("/")[0] == pool]

    def _list_archives(self, storage: StorageState) -> list[VolumeRow]:
        rows = (row for row in self.list_all().rows if row.storage == storage.name and parse_archive_name(row.volume))
        return [row for row in rows if storage.is_shared or row.host == storage.host]

    def _is_often_off(self, storage: StorageState) -> bool:
        blocks = [block for block in self.context.config.nodes if block.home == storage.host and not storage.is_shared]
        return any(block.is_often_off or not block.is_enabled for block in blocks)

    def _list_guest_disks(self, storage: StorageState) -> list[VolumeRow]:
        if not storage.content & GUEST_CONTENT:
            return []
        key = f"content of {storage.name} on {'all hosts' if storage.is_shared else storage.host}"
        return self.reads.get(key, lambda: self.context.pve.list_guest_disks(storage.host, storage.name))

    def read_settings(self, storage: str) -> Row:
        """Return the entry of storage.cfg with this name. Raises Failed."""
        rows = self.reads.get("storage settings", lambda: self.context.pve.storage_settings(""))
        return next((row for row in rows if get_text(row, "storage") == storage), {})


@dataclass(frozen=True)
class DataReader:
    """Reads what the VMs hold, and what protects it. It reads each fact only once, and changes nothing."""

    archives: ArchiveReader
    k3s: K3sManager
    facts: Facts

    @property
    def context(self) -> Context:
        return self.archives.context

    def read_jobs(self) -> dict[int, tuple[BackupJob, ...]] | None:
        """Return the owner's jobs that back up each VM, by VMID, or None if they cannot be read."""
        vms = [node.vm for node in self.facts.nodes if node.vm]
        return self.archives.reads.get("backup jobs", lambda: backups.find_backup_jobs(self.context.pve, vms))

    def list_on_node(self, k3s_name: str) -> list[AppData]:
        """Return the data on a k3s node, including the replicas of storage systems. Raises Failed."""

        def read() -> dict[str, list[AppData]]:
            labels = {node.name: node.labels for node in self.facts.k3s.nodes}
            with parse_errors_for("the list of volumes"):
                volumes = self.k3s.list_objects(VOLUMES)
                workloads = [
                    {**one, "kind": kind} for kind, path in WORKLOADS.items() for one in self.k3s.list_objects(path)
                ]
                return find_app_data(labels, volumes, list(self.k3s.stream_pods()), workloads)

        return self.archives.reads.get("app data", read).get(k3s_name, [])

    def locate(self, vm: VmFacts) -> dict[AppData, Drive | None]:
        """Return the VM's volumes and host paths, each with its disk. Raises Failed."""
        member = self.facts.k3s.node_of(vm)
        data = [item for item in self.list_on_node(member.name) if not item.is_replica] if member else []
        is_plain = not list_extra_drives(vm.config) and all(disk.is_backed_up for disk in vm.config.attached_disks)
        if is_plain:  # this saves a request
            return dict.fromkeys(data, find_main_drive(vm.config))
        return {item: find_drive(vm.config, self.read_file_systems(vm), item.path) for item in data}

    def judge_survival(self, vm: VmFacts, storage: StorageState) -> Survival:
        """Return the worst loss that all of the VM's data survives in an archive on this storage."""
        drives = (or_none(lambda: self.locate(vm)) or {}).values() or [find_main_drive(vm.config)]
        sources = {drive.storage for drive in drives if drive and drive.is_backed_up}
        if storage.is_shared and storage.name in sources:
            return Survival.MISTAKE
        if storage.is_shared or storage.host != vm.node:
            is_own = or_none(partial(self.archives.is_served_by, storage, vm.node))
            if not is_own:
                return Survival.UNKNOWN if is_own is None else Survival.HOST
        if store := or_none(partial(self.archives.find_store, storage)):
            storage = store.pool
        if storage.name in sources:
            return Survival.MISTAKE

        shared = {one.name for one in or_none(lambda: self.archives.list_storages(vm.node)) or () if one.is_shared}
        overlaps = {self.archives.read_disks(vm.node).overlap(storage.name, source) for source in sources - shared}
        if True in overlaps:
            return Survival.MISTAKE
        return Survival.UNKNOWN if None in overlaps else Survival.DRIVE

    def estimate_bytes(self, vm: VmFacts) -> int:
        """Return the size of one backup of the VM, before compression."""
        return self.archives.reads.get(f"size of {vm.vmid}", lambda: sum(self._estimate_parts(vm)))

    def _estimate_parts(self, vm: VmFacts) -> Iterator[int]:
        """Yield the size of each added disk, and that of the others together. An unknown usage counts as full."""
        file_systems = self.read_file_systems(vm)
        extra = list_extra_drives(vm.config)
        allocated = {
            drive.key: or_none(partial(self.context.pve.allocated_bytes, vm.node, drive.volume)) or 0
            for drive in vm.config.drives
            if drive.is_backed_up
        }

        for drive in (drive for drive in extra if drive.key in allocated):
            used = {one.used_bytes for one in file_systems if find_mounted_drive(vm.config, one) == drive}
            yield max(allocated[drive.key], sum(used)) or get_size_bytes(drive)

        own = [drive for drive in vm.config.drives if drive.key in allocated and drive not in extra]
        used_bytes = sum(one.used_bytes for one in file_systems if one.mount_point in ("/", DATA_MOUNT))
        yield max(sum(allocated[drive.key] for drive in own), used_bytes) or sum(map(get_size_bytes, own))

    def read_file_systems(self, vm: VmFacts) -> Sequence[AgentFileSystem]:
        key = f"file systems of {vm.vmid}"
        return self.archives.reads.get(key, lambda: query_agent(self.context.pve, vm).file_systems)
