"""Finds when Proxmox last saved a VM, and whether a job will. Read-only; what cannot be read is no error."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from homelab.clients.proxmox.parsers import BackupJob
from homelab.clients.proxmox.queries import Reads
from homelab.errors import HomelabError, Interrupted
from homelab.model import StorageState, VmFacts

CONTENT = "backup"


class LastBackup(NamedTuple):
    """The newest backup of a VM that can be seen; `volume` is empty if there is none. `saved_at` is in Unix seconds.

    `doubt` says why there may be a newer one, or one at all. `places` are the storages that take backups now.
    """

    volume: str = ""
    saved_at: int | None = None
    doubt: str = ""
    places: tuple[StorageState, ...] = ()

    @property
    def storage(self) -> str:
        return self.volume.partition(":")[0]


def last_backup(pve: Reads, vm: VmFacts, before: float = inf) -> LastBackup:
    """From all storages of the VM's node. Backups that are older than the VM are of an earlier one with its VMID.

    `before` is when a later VM got that VMID, in Unix seconds.
    """
    found: list[tuple[int, str]] = []
    doubts = []
    places = []
    try:
        for storage in pve.storages(vm.node):
            if CONTENT not in storage.content or not storage.is_enabled:
                continue
            if (saved := _backups_on(pve, vm, storage)) is None:
                doubts.append(f"the storage {storage.name} cannot be read")
            else:
                places.append(storage)
                found += [one for one in saved if vm.config.created_at <= one[0] < before]
        if not found and not _sees_all(pve, vm):
            doubts.append("the API token may not see all backups, which --via ssh does")
    except Interrupted:
        raise
    except HomelabError as error:
        doubts.append(str(error))
    saved_at, volume = max(found) if found else (None, "")
    return LastBackup(volume, saved_at, "; ".join(doubts), tuple(places))


def _backups_on(pve: Reads, vm: VmFacts, storage: StorageState) -> list[tuple[int, str]] | None:
    """Time and volume of each; None if the storage is away."""
    if not storage.is_active:
        return None
    try:
        rows = pve.storage_content(vm.node, storage.name, content=CONTENT, vmid=vm.vmid)
    except Interrupted:
        raise
    except HomelabError:
        return None
    return [(row.changed_at, row.volume) for row in rows if row.changed_at and row.vmid == vm.vmid]


def _sees_all(pve: Reads, vm: VmFacts) -> bool:
    """Proxmox leaves storages and backups out of its lists without a word if a token may not use them.

    Source: PVE::Storage::check_volume_access.
    """
    if pve.uses_ssh(vm.node):
        return True
    on_all_storages = {name for name, propagates in pve.granted("/storage", node=vm.node).items() if propagates}
    if "Datastore.AllocateSpace" not in on_all_storages:
        return False
    return "Datastore.Allocate" in on_all_storages or "VM.Backup" in pve.granted(f"/vms/{vm.vmid}", node=vm.node)


def jobs_of(pve: Reads, vms: Sequence[VmFacts]) -> dict[int, tuple[str, ...]] | None:
    """By VMID the IDs of the jobs that save the VM; None if they cannot be read."""
    try:
        jobs = pve.backup_jobs()
        pools = {row.vmid: row.pool for row in pve.cluster_vms()} if any(job.pool for job in jobs) else {}
    except Interrupted:
        raise
    except HomelabError:
        return None
    return {
        vm.vmid: tuple(job.id for job in jobs if saves(job, vm.node, vm.vmid, pools.get(vm.vmid, ""))) for vm in vms
    }


def saves(job: BackupJob, node: str, vmid: int, pool: str) -> bool:
    """Does the job save this VM? Source: PVE::VZDump::get_included_guests."""
    if not job.is_enabled or job.node not in ("", node):
        return False
    if job.pool:
        return job.pool == pool
    return str(vmid) in job.vmids if job.vmids else job.is_of_all and str(vmid) not in job.excluded
