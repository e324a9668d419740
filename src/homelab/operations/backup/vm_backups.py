"""Describes the Proxmox backups of VMs, for `status` and for the notice before a command that stops apps."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox.backups import LastBackup, find_last_backup
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.disks import list_storages_on_other_disks
from homelab.context import Context
from homelab.errors import join_hints, or_none
from homelab.guest.access.qemu_agent import query_agent
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.health_checker.findings.survey import Survey
from homelab.model import VmFacts
from homelab.planning.advice.backup_jobs import SuggestedJob, UncoveredVm, find_excluded_drive, suggest_jobs
from homelab.planning.specification.data_disk import find_data_drive
from homelab.planning.specification.values import get_size_bytes
from homelab.report.wrapping import format_topic
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.state.vm_notes import format_time


class VmBackupStatus(NamedTuple):
    """The backup status of one VM."""

    vm: VmFacts
    last: LastBackup
    jobs: tuple[str, ...] | None = None
    """The IDs of the backup jobs that cover the VM, or None if they are unknown."""
    estimated_bytes: int = 0
    """The size of one backup. It is read only if a job could be suggested."""
    on_other_disks: frozenset[str] = frozenset()
    """The storages for backups on other disks of its host. They are read only if there is no shared one."""


def read_statuses(context: Context, vms: Sequence[VmFacts]) -> list[VmBackupStatus]:
    """Return the last backup of each VM. The VMs are queried in parallel."""

    def read(vm: VmFacts) -> VmBackupStatus:
        return VmBackupStatus(vm, find_last_backup(context.pve, vm, vm_notes.read(vm.config).data_disk))

    with context.report.at_work(text="looking for backups"), ThreadPool() as pool:
        return list(pool.map(read, vms))


def read_statuses_with_jobs(survey: Survey, vms: Sequence[VmFacts]) -> list[VmBackupStatus]:
    """Return the last backup and the jobs of each VM. What the health checks have read is not read again."""

    def read(vm: VmFacts) -> VmBackupStatus:
        jobs = survey.read_backup_jobs()
        job_ids = None if jobs is None else tuple(job.id for job in jobs[vm.vmid])
        return _with_estimate(survey.context.pve, VmBackupStatus(vm, survey.read_last_backup(vm), job_ids))

    with survey.context.report.at_work(text="looking for backups"), ThreadPool() as pool:
        return list(pool.map(read, vms))


def _with_estimate(pve: Proxmox, status: VmBackupStatus) -> VmBackupStatus:
    """Add the size of one backup if a job could be suggested, because none covers the VM and a storage suits it."""
    if status.jobs != ():  # a job covers the VM, or the jobs are unknown
        return status
    vm = status.vm
    if not any(storage.is_shared for storage in status.last.storages):
        status = status._replace(on_other_disks=_list_places_on_other_disks(pve, status))
        if not status.on_other_disks:
            return status

    drives = [drive for drive in vm.config.drives if drive.is_backed_up]
    allocated = sum(or_none(partial(pve.allocated_bytes, vm.node, drive.volume)) or 0 for drive in drives)
    used = sum(fs.used_bytes for fs in query_agent(pve, vm).file_systems if fs.mount_point in ("/", DATA_MOUNT))
    # If neither Proxmox nor the guest agent reports the usage, assume that the disks are full.
    return status._replace(estimated_bytes=max(allocated, used) or sum(map(get_size_bytes, drives)))


def _list_places_on_other_disks(pve: Proxmox, status: VmBackupStatus) -> frozenset[str]:
    """Return the storages for backups that share no physical disk with the VM's data."""
    config = status.vm.config
    drive = find_data_drive(config) or config.system_drive
    candidates = frozenset(storage.name for storage in status.last.storages) - {"local"}
    if not (drive and candidates):
        return frozenset()
    separate = or_none(lambda: list_storages_on_other_disks(pve, status.vm.node, drive.storage))
    return candidates.intersection(separate or ())


def describe_downtime(context: Context, vms: Sequence[VmFacts], downtime: str, rollback: str) -> str:
    """Return the expected downtime, the rollback method and the age of these VMs' backups."""
    backups = format_topic("VM backups", format_ages(read_statuses(context, vms), context.clock.now())) if vms else ""
    return join_hints(format_topic("Downtime", f"{downtime}."), format_topic("Rollback", f"{rollback}."), backups)


def format_ages(statuses: Sequence[VmBackupStatus], now: float) -> str:
    """Return the ages of the backups, such as `5h ago on nas for k3s-vm-pve1; none for k3s-vm-pve2`."""
    names_by_age: dict[str, list[str]] = {}
    for status in statuses:
        names_by_age.setdefault(_format_age(status.last, now), []).append(status.vm.config.name)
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

    if excluded := [status.vm.config.name for status in statuses if find_excluded_drive(status.vm.config)]:
        sentences.append(f"Backups exclude the volumes of {', '.join(excluded)} (backup=0).")
    return " ".join(sentences), join_hints(*(job.advice for job in _suggest_jobs(statuses)))


def to_json(statuses: Sequence[VmBackupStatus]) -> Mapping[int, Mapping[str, object]]:
    """Return the backup status by VMID. `exists` and `jobs` are None if they are unknown."""
    commands = {vm.vmid: job.command for job in _suggest_jobs(statuses) for vm in job.vms}
    return {
        vm.vmid: {
            "exists": _backup_exists(last),
            "saved_at": None if last.saved_at is None else format_time(last.saved_at),
            "volume": last.volume or None,
            "doubt": last.uncertainty or None,
            "jobs": None if jobs is None else list(jobs),
            "command": commands.get(vm.vmid),
        }
        for vm, last, jobs, *_ in statuses
    }


def _backup_exists(last: LastBackup) -> bool | None:
    """Return whether the VM has a backup, or None if that is unknown."""
    if last.volume:
        return True
    return None if last.uncertainty else False


def _suggest_jobs(statuses: Sequence[VmBackupStatus]) -> list[SuggestedJob]:
    uncovered = (status for status in statuses if status.jobs == ())
    return suggest_jobs(
        UncoveredVm(status.vm, status.last.storages, status.estimated_bytes, status.on_other_disks)
        for status in uncovered
    )
