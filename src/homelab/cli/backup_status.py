"""What `status` says of the backups of VMs, and the line before a command that stops apps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.clients.proxmox.backups import LastBackup, jobs_of, last_backup
from homelab.context import Context
from homelab.model import StorageState, VmFacts
from homelab.runtime.clock import duration
from homelab.runtime.thread_pool import Workers
from homelab.state.vm_notes import stamp

NEW_JOB = "--schedule 01:00 --mode snapshot --compress zstd --prune-backups keep-last=3"


class Saved(NamedTuple):
    """A VM, its last backup, and the IDs of the jobs that save it; these are None if they are not known."""

    vm: VmFacts
    last: LastBackup
    jobs: tuple[str, ...] | None = None


def read(context: Context, vms: Sequence[VmFacts], *, with_jobs: bool = False) -> list[Saved]:
    """All VMs side by side."""
    with context.report.at_work(text="looking for backups"), Workers() as pool:
        lasts = pool.map(lambda vm: last_backup(context.pve, vm), vms)
        jobs = (jobs_of(context.pve, vms) if with_jobs and vms else None) or {}
        return [Saved(vm, last, jobs.get(vm.vmid)) for vm, last in zip(vms, lasts, strict=True)]


def announce(context: Context, vms: Sequence[VmFacts], away: str, way_back: str) -> None:
    """Say in one line how long apps are `away`, what the way back is, and how old the backups of these VMs are."""
    backups = f" Last backup: {ages(read(context, vms), context.clock.now())}." if vms else ""
    context.report.say(f"{away}. Way back: {way_back}.{backups}")


def ages(found: Sequence[Saved], now: float) -> str:
    """Such as `k3s-vm-pve1 5h ago on nas; k3s-vm-pve2, k3s-vm-pve3 none`."""
    names: dict[str, list[str]] = {}
    for vm, last, _ in found:
        names.setdefault(_age(last, now), []).append(vm.config.name)
    return "; ".join(f"{', '.join(alike)} {age}" for age, alike in names.items())


def _age(last: LastBackup, now: float) -> str:
    if last.saved_at is None:
        return f"unknown ({last.doubt})" if last.doubt else "none"
    return f"{duration(now - last.saved_at)} ago on {last.storage}{f', or later ({last.doubt})' if last.doubt else ''}"


def findings(found: Sequence[Saved], now: float) -> list[tuple[str, str]]:
    """The ages of the backups, then the VMs without a job; each text with a command, if there is something to do."""
    told = [(f"the last one: {ages(found, now)}", "")] if found else []
    if any(one.jobs is None for one in found):
        told.append(("whether a job saves the VMs is unknown: the jobs cannot be read", ""))
    for storage, vms in _without_job(found).items():
        first = "" if storage else "; it needs a STORAGE for backups (in Proxmox: Datacenter, Storage)"
        names = ", ".join(vm.config.name for vm in vms)
        told.append((f"no job saves {names}{first}", f"on a node: {_new_job(storage, vms)}"))
    return told


def as_json(found: Sequence[Saved]) -> Mapping[int, Mapping[str, object]]:
    """By VMID. `exists` and `jobs` are None if they are not known."""
    commands = {vm.vmid: _new_job(storage, vms) for storage, vms in _without_job(found).items() for vm in vms}
    return {
        vm.vmid: {
            "exists": True if last.volume else None if last.doubt else False,
            "saved_at": None if last.saved_at is None else stamp(last.saved_at),
            "volume": last.volume or None,
            "doubt": last.doubt or None,
            "jobs": None if jobs is None else list(jobs),
            "command": commands.get(vm.vmid),
        }
        for vm, last, jobs in found
    }


def _without_job(found: Sequence[Saved]) -> dict[str, list[VmFacts]]:
    """By the storage to propose, which is empty if none is seen."""
    vms: dict[str, list[VmFacts]] = {}
    for vm, last, jobs in found:
        if jobs == ():
            best = max(last.places, key=_rank, default=None)
            vms.setdefault(best.name if best else "", []).append(vm)
    return vms


def _rank(storage: StorageState) -> tuple[bool, int]:
    """One that outlives the node comes first."""
    return storage.is_shared, storage.free_bytes


def _new_job(storage: str, vms: Sequence[VmFacts]) -> str:
    vmids = ",".join(str(vm.vmid) for vm in vms)
    return f"pvesh create /cluster/backup --vmid {vmids} --storage {storage or 'STORAGE'} {NEW_JOB}"
