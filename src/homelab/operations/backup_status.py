"""Describes the Proxmox backups of VMs, for `status` and for the notice before a command that stops apps."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.clients.proxmox.backups import LastBackup, find_backup_jobs, find_last_backup
from homelab.context import Context
from homelab.errors import join_hints, run_hint
from homelab.model import StorageState, VmFacts
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.thread_pool import ThreadPool
from homelab.state.vm_notes import format_time

NEW_JOB_OPTIONS = "--schedule 01:00 --mode snapshot --compress zstd --prune-backups keep-last=3"


class VmBackupStatus(NamedTuple):
    """The backup status of one VM."""

    vm: VmFacts
    last: LastBackup
    jobs: tuple[str, ...] | None = None
    """The IDs of the backup jobs that cover the VM, or None if they are unknown."""


def read_statuses(context: Context, vms: Sequence[VmFacts], *, with_jobs: bool = False) -> list[VmBackupStatus]:
    """Return the backup status of each VM. The VMs are queried in parallel."""
    with context.report.at_work(text="looking for backups"), ThreadPool() as pool:
        last_backups = pool.map(lambda vm: find_last_backup(context.pve, vm), vms)
        jobs = (find_backup_jobs(context.pve, vms) if with_jobs and vms else None) or {}
        return [VmBackupStatus(vm, last, jobs.get(vm.vmid)) for vm, last in zip(vms, last_backups, strict=True)]


def describe_downtime(context: Context, vms: Sequence[VmFacts], downtime: str, rollback: str) -> str:
    """Return the expected downtime, the rollback method and the age of these VMs' backups."""
    backups = (
        f"Latest Proxmox VM backups: {format_ages(read_statuses(context, vms), context.clock.now())}." if vms else ""
    )
    return join_hints(f"{downtime}.", f"Rollback: {rollback}.", backups)


def format_ages(statuses: Sequence[VmBackupStatus], now: float) -> str:
    """Return the ages of the backups, such as `5h ago on nas for k3s-vm-pve1; none for k3s-vm-pve2`."""
    names_by_age: dict[str, list[str]] = {}
    for vm, last, _ in statuses:
        names_by_age.setdefault(_format_age(last, now), []).append(vm.config.name)
    return "; ".join(f"{age} for {', '.join(names)}" for age, names in names_by_age.items())


def _format_age(last: LastBackup, now: float) -> str:
    if last.saved_at is None:
        return f"unknown ({last.uncertainty})" if last.uncertainty else "none"
    caveat = f", or later ({last.uncertainty})" if last.uncertainty else ""
    return f"{format_rough_duration(now - last.saved_at)} ago on {last.storage}{caveat}"


def describe(statuses: Sequence[VmBackupStatus], now: float) -> tuple[str, str]:
    """Return the ages of the backups and the VMs that no job covers, and a cure, which may be empty."""
    has_none = all(_backup_exists(status.last) is False for status in statuses)
    sentences = ["none." if has_none else f"{format_ages(statuses, now)}."]
    if any(status.jobs is None for status in statuses):
        sentences.append("The Proxmox backup jobs cannot be read, so it is unknown whether one covers the VMs.")
    uncovered = [status.vm.config.name for status in statuses if status.jobs == ()]
    is_any_covered = len(uncovered) < len(statuses)
    if uncovered:
        sentences.append(f"No Proxmox backup job covers {', '.join(uncovered) if is_any_covered else 'these VMs'}.")
    hints = []
    for storage, vms in _group_vms_without_job(statuses).items():
        first = "" if storage else "First add a STORAGE for backups (in Proxmox: Datacenter, Storage). "
        hints.append(run_hint(f"{first}To add a job, run on a Proxmox node:", _format_job_command(storage, vms)))
    return " ".join(sentences), join_hints(*hints)


def to_json(statuses: Sequence[VmBackupStatus]) -> Mapping[int, Mapping[str, object]]:
    """Return the backup status by VMID. `exists` and `jobs` are None if they are unknown."""
    commands = {
        vm.vmid: _format_job_command(storage, vms)
        for storage, vms in _group_vms_without_job(statuses).items()
        for vm in vms
    }
    return {
        vm.vmid: {
            "exists": _backup_exists(last),
            "saved_at": None if last.saved_at is None else format_time(last.saved_at),
            "volume": last.volume or None,
            "doubt": last.uncertainty or None,
            "jobs": None if jobs is None else list(jobs),
            "command": commands.get(vm.vmid),
        }
        for vm, last, jobs in statuses
    }


def _backup_exists(last: LastBackup) -> bool | None:
    if last.volume:
        return True
    return None if last.uncertainty else False


def _group_vms_without_job(statuses: Sequence[VmBackupStatus]) -> dict[str, list[VmFacts]]:
    """Group the VMs that no job covers by the storage to suggest. The key is empty if no storage was found."""
    vms: dict[str, list[VmFacts]] = {}
    for vm, last, jobs in statuses:
        if jobs == ():
            best = max(last.places, key=_rank_storage, default=None)
            vms.setdefault(best.name if best else "", []).append(vm)
    return vms


def _rank_storage(storage: StorageState) -> tuple[bool, int]:
    """Return a sort key that prefers shared storage, which survives the loss of a node, and then free space."""
    return storage.is_shared, storage.free_bytes


def _format_job_command(storage: str, vms: Sequence[VmFacts]) -> str:
    vmids = ",".join(str(vm.vmid) for vm in vms)
    return f"pvesh create /cluster/backup --vmid {vmids} --storage {storage or 'STORAGE'} {NEW_JOB_OPTIONS}"
