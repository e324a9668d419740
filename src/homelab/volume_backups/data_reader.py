"""Reads which data of apps the VMs hold, how large it is, and which losses a backup of it survives."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from homelab.clients.proxmox import backups
from homelab.clients.proxmox.parsers import AgentFileSystem, BackupJob
from homelab.context import Context
from homelab.errors import or_none
from homelab.guest.access.qemu_agent import query_agent
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.parsers import parse_errors_for
from homelab.k3s_manager.workloads.pod_health import VOLUMES
from homelab.model import Drive, Facts, StorageState, VmFacts
from homelab.planning.os_disks.attached_os import list_extra_drives
from homelab.planning.specification.data_disk import find_main_drive
from homelab.planning.specification.values import get_size_bytes
from homelab.volume_backups.app_data import AppData, find_app_data, find_drive, find_mounted_drive
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.place_reader import PlaceReader
from homelab.volume_backups.places import Survival

WORKLOADS = {
    "CronJob": "/apis/batch/v1/cronjobs",
    "Deployment": "/apis/apps/v1/deployments",
    "StatefulSet": "/apis/apps/v1/statefulsets",
}
"""The apps that may have data without a pod. The items of a list do not have their kind."""


@dataclass(frozen=True)
class DataReader:
    """Reads what the VMs hold, and what protects it. It reads each fact only once, and changes nothing."""

    archives: ArchiveReader
    k3s: K3sManager
    facts: Facts

    @property
    def context(self) -> Context:
        return self.archives.context

    @property
    def places(self) -> PlaceReader:
        return PlaceReader(self.archives)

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
            is_own = or_none(partial(self.places.is_served_by, storage, vm.node))
            if not is_own:
                return Survival.UNKNOWN if is_own is None else Survival.HOST
        if store := or_none(partial(self.places.find_store, storage)):
            storage = store.pool
        if storage.name in sources:
            return Survival.MISTAKE

        shared = {one.name for one in or_none(lambda: self.places.list_storages(vm.node)) or () if one.is_shared}
        overlaps = {self.places.read_disks(vm.node).overlap(storage.name, source) for source in sources - shared}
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
