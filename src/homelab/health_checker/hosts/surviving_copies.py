"""Lists the copies of a VM that have survived its host: on shared storage, as a ZFS replica or as a backup."""

import re
from collections.abc import Iterator, Sequence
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


def list_copies(
    pve: ProxmoxQueries, vm: VmFacts, hosts: Sequence[str], storages: Sequence[StorageUsage]
) -> SurvivingCopies:
    """Search the online `hosts`, of which the first is preferred. Whatever cannot be read becomes a note."""
    name = vm.config.name
    jobs = or_none(lambda: pve.replication_jobs("", vm.vmid))
    on_disks = list(_find_disks(pve, vm, hosts, storages, may_be_replicated=jobs != ()))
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
    pve: ProxmoxQueries, vm: VmFacts, hosts: Sequence[str], storages: Sequence[StorageUsage], *, may_be_replicated: bool
) -> Iterator[VmCopy]:
    """Yield a copy for each host that has the VM's disks, either on shared storage or as replicas."""
    disks = vm.config.attached_disks
    cloud_init = find_cloud_init_drive(vm.config)
    for host in hosts:
        shared = {storage.name for storage in storages if storage.node == host and storage.is_shared}
        pools = {storage.name for storage in storages if storage.node == host and storage.kind == "zfspool"}
        local = [disk for disk in disks if disk.storage not in shared]
        volumes = {
            row.volume
            for pool in pools & vm.config.needed_storages
            for row in or_none(partial(pve.storage_content, host, pool, vmid=vm.vmid)) or ()
        }
        replicas = [disk for disk in local if disk.volume in volumes]
        missing = [disk for disk in local if disk not in replicas]
        if len(missing) == len(disks) or _has_essential_disk(vm, missing):
            continue
        slots = tuple(disk.key for disk in missing)
        if not replicas:
            yield VmCopy(CopyKind.SHARED, host, None, slots)
            continue
        synced_at = or_none(partial(_read_last_sync, pve, host, replicas))
        if synced_at or may_be_replicated:  # otherwise, an earlier VM may have left volumes with these names
            is_missing = cloud_init and cloud_init.storage in pools and cloud_init.volume not in volumes
            yield VmCopy(
                CopyKind.REPLICA, host, synced_at, slots, missing_cloud_init=cloud_init if is_missing else None
            )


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
