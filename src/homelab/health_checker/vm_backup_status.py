"""Describes the Proxmox backups of VMs, for `status` and for the notice before a command that stops apps."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox import backup_store
from homelab.clients.proxmox.backups import LastBackup
from homelab.clients.proxmox.parsers import BackupJob
from homelab.context import Context
from homelab.errors import join_hints, or_none
from homelab.health_checker.findings.protection import Protection, State, has_schedule, read_protection
from homelab.health_checker.findings.survey import Survey
from homelab.model import NodeFacts, VmFacts
from homelab.model.sizes import format_bytes
from homelab.planning.advice.backup_jobs import (
    SuggestedJob,
    UncoveredVm,
    find_excluded_drive,
    suggest_fleecing,
    suggest_jobs,
)
from homelab.planning.specification.data_disk import find_main_drive
from homelab.report.wrapping import format_topic
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.thread_pool import ThreadPool
from homelab.state.vm_notes import format_time
from homelab.volume_backups import gaps
from homelab.volume_backups.app_data import AppData
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.places import Place, Survival
from homelab.volume_backups.planner import find_owners_choice


class VmBackupStatus(NamedTuple):
    """The backup status of one VM."""

    vm: VmFacts
    last: LastBackup
    jobs: tuple[str, ...] | None = None
    """The IDs of the backup jobs that cover the VM, or None if they are unknown."""
    uncovered: UncoveredVm | None = None
    """What is needed to suggest a job, if none covers the VM."""
    fleecing_advice: str = ""
    has_nightly_backups: bool = False
    """The schedule backs it up once it has data."""
    is_data_known: bool = False
    protection: Protection | None = None
    excluded: Sequence[AppData] = ()
    """Its data on disks that no backup includes."""
    outside: Sequence[AppData] = ()
    """The data that it mounts from elsewhere, and the cluster's data that is on none of the VMs."""
    unread: Sequence[AppData] = ()
    """The data of the other VMs that cannot be read."""
    survival: Survival | None = None
    """The worst loss that the recent or the coming backup of its data survives."""
    oldest_at: int | None = None
    """The time of homelab's oldest archive of the VM, if it has several."""
    place: Place | None = None
    """The place of homelab's newest archive of the VM."""


def read_statuses(context: Context, vms: Sequence[VmFacts]) -> list[VmBackupStatus]:
    """Return the last backup of each VM. The VMs are queried in parallel."""
    archives = ArchiveReader(context)
    with context.report.at_work(text="looking for backups"), ThreadPool() as pool:
        return list(pool.map(lambda vm: VmBackupStatus(vm, archives.find_last(vm)), vms))


def read_full_statuses(survey: Survey, nodes: Sequence[NodeFacts]) -> list[VmBackupStatus]:
    """Return the last backup, the jobs and the data of each VM. What the health checks have read is not read again."""

    def read(node: NodeFacts) -> VmBackupStatus:
        status = _with_jobs(survey, VmBackupStatus(node.found, survey.read_last_backup(node.found)))
        return (or_none(lambda: _with_data(survey, node, status)) if survey.plan.k3s.is_known else None) or status

    with survey.context.report.at_work(text="looking for backups"), ThreadPool() as pool:
        return list(pool.map(read, nodes))


def _with_data(survey: Survey, node: NodeFacts, status: VmBackupStatus) -> VmBackupStatus:
    vm = node.found
    protection = read_protection(survey, node)
    storage = protection.storage if protection else None
    is_lacking = protection is not None and protection.state is State.LACKING
    is_left_out = status.jobs or is_lacking or find_owners_choice(survey.data, node)
    history = survey.data.archives.list_own(vm)
    return status._replace(
        has_nightly_backups=has_schedule(survey.context) and not is_left_out,
        is_data_known=True,
        protection=protection,
        excluded=gaps.list_excluded(survey.data, vm),
        outside=[*gaps.list_elsewhere(survey.data), *gaps.list_outside(survey.data, vm)],
        unread=[item for other in survey.plan.all_facts for item in gaps.list_unread(survey.data, other)],
        survival=survey.data.judge_survival(vm, storage) if storage else None,
        oldest_at=history[-1].saved_at if len(history) > 1 else None,
        place=survey.data.places.find_place(history[0]) if history else None,
    )


def _with_jobs(survey: Survey, status: VmBackupStatus) -> VmBackupStatus:
    """Add the VM's jobs, and what is needed to advise on them or on a new one."""
    vm = status.vm
    all_jobs = survey.data.read_jobs()
    if all_jobs is None:
        return status
    if jobs := all_jobs[vm.vmid]:
        advice = (_advise_on_fleecing(survey, vm, job) for job in jobs if not job.has_fleecing)
        return status._replace(jobs=tuple(job.id for job in jobs), fleecing_advice=join_hints(*advice))

    uncovered = UncoveredVm(vm, tuple(one for one in status.last.storages if not backup_store.is_store(one)), 0)
    has_share = any(storage.is_shared for storage in uncovered.storages)
    if not has_share:
        uncovered = uncovered._replace(on_other_disks=_list_places_on_other_disks(survey, status))
    if has_share or uncovered.on_other_disks:
        estimate_bytes = survey.data.estimate_bytes(vm)
        uncovered = uncovered._replace(
            backup_bytes=estimate_bytes, thin_storage=_find_thin_storage(survey, vm, vm.node)
        )
    return status._replace(jobs=(), uncovered=uncovered)


def _list_places_on_other_disks(survey: Survey, status: VmBackupStatus) -> frozenset[str]:
    """Return the storages for backups that share no physical disk with the VM's data."""
    drive = find_main_drive(status.vm.config)
    candidates = frozenset(storage.name for storage in status.last.storages) - {"local"}
    if not (drive and candidates):
        return frozenset()
    return candidates & survey.data.places.read_disks(status.vm.node).list_apart_from(drive.storage)


def _advise_on_fleecing(survey: Survey, vm: VmFacts, job: BackupJob) -> str:
    """The job may back up guests on any host, so each of them has to have the storage."""
    hosts = [job.node] if job.node else survey.context.online_hosts
    storages = {_find_thin_storage(survey, vm, host) for host in hosts}
    return "" if "" in storages else suggest_fleecing(job.id, storages.pop())


def _find_thin_storage(survey: Survey, vm: VmFacts, host: str) -> str:
    """Return the storage of the VM's volumes if the host has it, and it is local and thin-provisioned. Otherwise ""."""
    places = survey.data.places
    drive = find_main_drive(vm.config)
    storages = (one for one in or_none(lambda: places.list_storages(host)) or () if drive and one.name == drive.storage)
    return next((one.name for one in storages if not one.is_shared and or_none(partial(places.is_thin, one))), "")


def describe_downtime(context: Context, vms: Sequence[VmFacts], downtime: str, rollback: str) -> str:
    """Return the expected downtime, the rollback method and the age of these VMs' backups."""
    backups = format_topic("VM backups", format_ages(read_statuses(context, vms), context.clock.now())) if vms else ""
    return join_hints(format_topic("Downtime", f"{downtime}."), format_topic("Rollback", f"{rollback}."), backups)


def format_ages(statuses: Sequence[VmBackupStatus], now: float) -> str:
    """Return the ages of the backups, such as `5h ago on nas for k3s-vm-pve1; none for k3s-vm-pve2`."""
    names_by_age: dict[str, list[str]] = {}
    for status in statuses:
        names_by_age.setdefault(_format_age(status.vm, status.last, now), []).append(status.vm.config.name)
    return "; ".join(f"{age} for {', '.join(names)}" for age, names in names_by_age.items())


def _format_age(vm: VmFacts, last: LastBackup, now: float) -> str:
    if last.saved_at is None:
        return f"unknown ({last.uncertainty})" if last.uncertainty else "none"
    caveat = f", or later ({last.uncertainty})" if last.uncertainty else ""
    place = last.storage if last.host == vm.node else f"{last.storage} of {last.host}"
    return f"{format_rough_duration(now - last.saved_at)} ago on {place}{caveat}"


def describe(statuses: Sequence[VmBackupStatus], now: float) -> tuple[str, str]:
    """Return the ages of the backups and the VMs that no job covers, and a cure, which may be empty."""
    has_none = all(_backup_exists(status.last) is False for status in statuses)
    sentences = ["none." if has_none else f"{format_ages(statuses, now)}."]
    if any(status.jobs is None for status in statuses):
        sentences.append("The Proxmox backup jobs cannot be read, so it is unknown whether one covers the VMs.")

    uncovered = [status.vm.config.name for status in statuses if status.jobs == () and not status.has_nightly_backups]
    is_any_covered = len(uncovered) < len(statuses)
    if uncovered:
        sentences.append(f"No Proxmox backup job covers {', '.join(uncovered) if is_any_covered else 'these VMs'}.")

    if excluded := [status.vm.config.name for status in statuses if find_excluded_drive(status.vm.config)]:
        sentences.append(f"Backups exclude the volumes of {', '.join(excluded)} (backup=0).")

    if unsaved := dict.fromkeys(item.title for status in statuses for item in _list_unsaved(status)):
        sentences.append(f"No recent backup is known to have {', '.join(unsaved)}.")

    rooms = {status.place.title: status.place.room_bytes for status in statuses if status.place}
    for name, room_bytes in rooms.items():
        sentences.append(f"The nightly backups may take another {format_bytes(max(room_bytes, 0))} of {name}.")

    # homelab's own backups make a job unnecessary, but cannot use a Proxmox Backup Server.
    on_server = (job for job in _suggest_jobs(statuses) if job.is_for_backup_server)
    needed = _suggest_jobs([status for status in statuses if not status.has_nightly_backups])
    jobs = [*on_server, *(job for job in needed if not job.is_for_backup_server)]
    advice = dict.fromkeys([*(job.advice for job in jobs), *(status.fleecing_advice for status in statuses)])
    return " ".join(sentences), join_hints(*advice)


def _list_unsaved(status: VmBackupStatus) -> list[AppData]:
    unsaved = [*status.excluded, *status.outside, *status.unread]
    if protection := status.protection:
        unsaved += protection.newer if protection.state is State.SAVED else protection.data
    return unsaved


def to_json(statuses: Sequence[VmBackupStatus]) -> Mapping[int, Mapping[str, object]]:
    """Return the backup status by VMID. `exists` and `jobs` are None if they are unknown."""
    commands = {vm.vmid: job.command for job in _suggest_jobs(statuses) for vm in job.vms}
    return {
        vm.vmid: {
            "exists": _backup_exists(last),
            "saved_at": None if last.saved_at is None else format_time(last.saved_at),
            "volume": last.volume or None,
            "host": last.host or None,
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
    return suggest_jobs(status.uncovered for status in statuses if status.uncovered)
