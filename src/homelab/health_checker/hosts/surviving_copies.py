"""Lists the copies of a VM that have survived its host: on shared storage, as a ZFS replica or as a backup."""

import re
from collections.abc import Sequence
from enum import Enum
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox.backups import find_last_backup
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.clients.ssh import checked
from homelab.errors import or_none
from homelab.model import Drive, VmFacts
from homelab.model.proxmox import StorageUsage
from homelab.planning.options.option_rules import find_cloud_init_drive
from homelab.planning.specification.data_disk import find_data_drive


class CopyKind(Enum):
    SHARED = "shared"
    REPLICA = "replica"
    BACKUP = "backup"


class VmCopy(NamedTuple):
    """A copy with the VM's OS disk and data disk, which can be brought back on `host`."""

    kind: CopyKind
    host: str
    saved_at: int | None = None
    """In Unix seconds. None if the copy is current, or if its age is unknown."""
    missing_disks: tuple[str, ...] = ()
    """The slots of the additional disks that it lacks."""
    volume: str = ""
    """The volume ID of a backup."""
    missing_cloud_init: Drive | None = None
    """The cloud-init drive that a replica lacks, because Proxmox does not replicate it."""


class SurvivingCopies(NamedTuple):
    found: tuple[VmCopy, ...] = ()
    notes: tuple[str, ...] = ()
    """Sentences about copies that may exist, or that are incomplete."""

    @property
    def may_exist(self) -> bool:
        return bool(self.found or self.notes)


class _HostStorages(NamedTuple):
    """The storages of one host, by name, on which the disks of a VM can have survived."""

    shared: set[str]
    zfs_pools: set[str]
    zfs_volumes: set[str]
    """The VM's volumes in those pools."""


def list_copies(
    pve: ProxmoxQueries, vm: VmFacts, hosts: Sequence[str], storages: Sequence[StorageUsage]
) -> SurvivingCopies:
    """Search the online `hosts`, of which the first is preferred. Whatever cannot be read becomes a note."""
    name = vm.config.name
    jobs = or_none(lambda: pve.replication_jobs("", vm.vmid))
    by_host = (_find_disks(pve, vm, host, storages, may_be_replicated=jobs != ()) for host in hosts)
    on_disks = list(filter(None, by_host))
    found = [copy for copy in on_disks if copy.kind is CopyKind.SHARED][:1]
    found += [copy for copy in on_disks if copy.kind is CopyKind.REPLICA]
    notes = []
    if jobs is None and not found:
        notes.append(f"{name} may have a ZFS replica, but the replication jobs cannot be read.")
    elif jobs and not found:
        notes.append(
            f"{name} has the replication job {', '.join(jobs)}, but no replica with its OS disk and its data disk "
            "was found. Check the job's target with `zfs list`."
        )
    backups = {host: find_last_backup(pve, vm._replace(node=host)) for host in hosts}
    host, last = max(backups.items(), key=lambda item: item[1].saved_at or 0)
    excluded = [disk for disk in vm.config.attached_disks if not disk.is_backed_up]
    if last.volume and _has_essential_disk(vm, excluded):
        notes.append(f"The Proxmox backup {last.volume} lacks the OS disk or the data disk of {name} (backup=0).")
    elif last.volume:
        found.append(VmCopy(CopyKind.BACKUP, host, last.saved_at, tuple(disk.key for disk in excluded), last.volume))
    elif uncertainty := next(filter(None, (backup.uncertainty for backup in backups.values())), ""):
        notes.append(f"Proxmox may have a backup of {name} that is not visible: {uncertainty}.")
    return SurvivingCopies(tuple(found), tuple(notes))


def _find_disks(
    pve: ProxmoxQueries, vm: VmFacts, host: str, storages: Sequence[StorageUsage], *, may_be_replicated: bool
) -> VmCopy | None:
    """Return the copy of the VM's disks that the host has, on shared storage or as replicas, if it has one."""
    found = _read_host_storages(pve, vm, host, storages)
    disks = vm.config.attached_disks
    local = [disk for disk in disks if disk.storage not in found.shared]
    replicas = [disk for disk in local if disk.volume in found.zfs_volumes]
    missing = [disk for disk in local if disk not in replicas]
    if len(missing) == len(disks) or _has_essential_disk(vm, missing):
        return None
    slots = tuple(disk.key for disk in missing)
    if not replicas:
        return VmCopy(CopyKind.SHARED, host, None, slots)
    synced_at = or_none(partial(_read_last_sync, pve, host, replicas))
    if not (synced_at or may_be_replicated):  # an earlier VM may have left volumes with these names
        return None
    return VmCopy(CopyKind.REPLICA, host, synced_at, slots, missing_cloud_init=_find_missing_cloud_init(vm, found))


def _read_host_storages(pve: ProxmoxQueries, vm: VmFacts, host: str, storages: Sequence[StorageUsage]) -> _HostStorages:
    own = [storage for storage in storages if storage.node == host]
    shared = {storage.name for storage in own if storage.is_shared}
    pools = {storage.name for storage in own if storage.kind == "zfspool"}
    volumes: set[str] = set()
    for pool in pools & vm.config.needed_storages:
        rows = or_none(partial(pve.storage_content, host, pool, vmid=vm.vmid))
        volumes.update(row.volume for row in rows or ())
    return _HostStorages(shared, pools, volumes)


def _find_missing_cloud_init(vm: VmFacts, found: _HostStorages) -> Drive | None:
    drive = find_cloud_init_drive(vm.config)
    return drive if drive and drive.storage in found.zfs_pools and drive.volume not in found.zfs_volumes else None


def _read_last_sync(pve: ProxmoxQueries, host: str, disks: Sequence[Drive]) -> int | None:
    """Return the time of the oldest disk. Only its snapshot has that, because the job's state was on the dead host."""
    if host not in pve.links:
        return None
    snapshots = checked.query(pve.root(host), ["zfs", "list", "-H", "-t", "snapshot", "-o", "name"]).stdout
    times: dict[str, int] = {}
    for name, time in re.findall(r"([^/\s]+)@__replicate_[\d-]+_(\d+)__", snapshots):
        times[name] = max(times.get(name, 0), int(time))
    return min(times.get(re.split("[:/]", disk.volume)[-1], 0) for disk in disks) or None


def _has_essential_disk(vm: VmFacts, disks: Sequence[Drive]) -> bool:
    return vm.config.system_drive in disks or find_data_drive(vm.config) in disks
