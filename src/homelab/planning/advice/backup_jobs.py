"""Decides which Proxmox backup job to suggest for VMs that have none. Pure."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from homelab.errors import join_hints, run_hint
from homelab.model import PASSTHROUGH_KEY, Drive, StorageState, VmConfig, VmFacts
from homelab.model.sizes import format_bytes
from homelab.planning.specification.data_disk import find_data_drive

KEPT_BACKUPS = 3
JOB_OPTIONS = f"--schedule 01:00 --mode snapshot --compress zstd --prune-backups keep-last={KEPT_BACKUPS}"


class UncoveredVm(NamedTuple):
    """A VM that no job backs up."""

    vm: VmFacts
    storages: Sequence[StorageState]
    """The storages on its node that accept backups."""
    backup_bytes: int


class SuggestedJob(NamedTuple):
    """A job for the VMs that can use the same storage."""

    vms: Sequence[VmFacts]
    advice: str
    command: str | None = None
    """None if no storage is suitable. The advice then says what is missing."""


def find_excluded_drive(config: VmConfig) -> Drive | None:
    """Return the disk that holds the VM's volumes, if Proxmox leaves it out of backups."""
    drive = find_data_drive(config) or config.system_drive
    return drive if drive and not drive.is_backed_up else None


def suggest_jobs(uncovered: Iterable[UncoveredVm]) -> list[SuggestedJob]:
    """Return one job for each storage. Only a shared storage qualifies, because any other is lost with its host."""
    groups: dict[str, tuple[StorageState | None, list[UncoveredVm]]] = {}
    for vm in uncovered:
        best = max((storage for storage in vm.storages if storage.is_shared), key=_capacity_bytes, default=None)
        _, members = groups.setdefault(best.name if best else "", (best, []))
        members.append(vm)
    return [_suggest_job(storage, members) for storage, members in groups.values()]


def _count_copies(storage: StorageState) -> int:
    """Proxmox prunes only after it has written the new backup. A Proxmox Backup Server stores unchanged data once."""
    return 1 if storage.kind == "pbs" else KEPT_BACKUPS + 1


def _capacity_bytes(storage: StorageState) -> int:
    return storage.free_bytes // _count_copies(storage)


def _suggest_job(storage: StorageState | None, members: Sequence[UncoveredVm]) -> SuggestedJob:
    vms = [member.vm for member in members]
    if storage is None:
        return SuggestedJob(
            vms,
            "A job needs a storage on another machine, because a backup on the same host is lost with it. "
            "Connect a NAS or a Proxmox Backup Server under Datacenter > Storage.",
        )
    needed_bytes = sum(member.backup_bytes for member in members) * _count_copies(storage)
    if needed_bytes > storage.free_bytes:
        return SuggestedJob(
            vms,
            f"Storage {storage.name} is too small for a job that keeps {KEPT_BACKUPS} backups: it has "
            f"{format_bytes(storage.free_bytes)} free, and the job may need {format_bytes(needed_bytes)}.",
        )
    vmids = ",".join(str(vm.vmid) for vm in vms)
    command = f"pvesh create /cluster/backup --vmid {vmids} --storage {storage.name} {JOB_OPTIONS}"
    advice = run_hint("To add a job, run on a Proxmox host:", command)
    if names := ", ".join(vm.config.name for vm in vms if any(map(PASSTHROUGH_KEY.fullmatch, vm.config.values))):
        caution = (
            f"A snapshot backup can disturb the passthrough devices of {names}, so check them after the first one."
        )
        advice = join_hints(advice, caution)
    return SuggestedJob(vms, advice, command)
