"""Waits for the backups and snapshots that Proxmox makes of a VM: it refuses every change until they have ended."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

from homelab.clients.proxmox.queries import Reads
from homelab.errors import InUse, Refused, TimedOut
from homelab.model import BACKUP_TASK, TaskRow, VmStatus
from homelab.runtime.clock import Clock, Pace, Wait, duration, wait_for

LONGEST_S = 3600
PACE = Pace(first_s=2, longest_s=15)
TASK_OF_LOCK = {"backup": BACKUP_TASK, "snapshot": "qmsnapshot", "snapshot-delete": "qmdelsnapshot"}
"""The locks after which a VM is what it was before."""
JOB_OF_VMIDS = re.compile(r"starting new backup job: vzdump((?: \d+)+)")
"""In the log of a job that names its guests, which one for all of them or for a pool does not. Source: VZDump.pm."""


class Patience(NamedTuple):
    """For long waits: a clock that Ctrl-C ends, and where to say what is waited for."""

    clock: Clock
    say: Callable[[str], None] = lambda _: None


def has_backup(pve: Reads, node: str, vmid: int) -> bool:
    """Does a backup run on the node that is at this VM, or may come to it?"""
    return any(task.kind == BACKUP_TASK and _may_save(pve, node, task, vmid) for task in _running(pve, node, vmid))


def wait_for_backup(pve: Reads, node: str, vmid: int, patience: Patience) -> None:
    """Wait while `has_backup`. Raises InUse after LONGEST_S."""
    _wait(lambda: has_backup(pve, node, vmid), "backup", node, vmid, patience)


def status_when_free(pve: Reads, node: str, vmid: int, patience: Patience) -> VmStatus:
    """The VM's status once no backup or snapshot holds it: one that is off is `running` during its backup.

    A lock that a failed task has left is not waited for. Raises InUse after LONGEST_S.
    """
    status = pve.vm_status(node, vmid)
    lock = status.lock
    if lock not in TASK_OF_LOCK:
        return status

    def is_held() -> bool:
        is_at_work = any(task.kind == TASK_OF_LOCK[lock] for task in _running(pve, node, vmid))
        return is_at_work and pve.vm_status(node, vmid).lock == lock

    _wait(is_held, lock, node, vmid, patience)
    return pve.vm_status(node, vmid)


def _running(pve: Reads, node: str, vmid: int) -> list[TaskRow]:
    """The tasks of this VM, and those without a VMID, such as a backup of several guests."""
    return [task for task in pve.tasks(node, is_active=True) if task.vmid in ("", str(vmid))]


def _may_save(pve: Reads, node: str, backup: TaskRow, vmid: int) -> bool:
    try:
        named = None if backup.vmid else JOB_OF_VMIDS.search("\n".join(pve.task_log(node, backup.upid)))
    except Refused:
        return True
    return named is None or str(vmid) in named[1].split()


def _wait(is_busy: Callable[[], bool], what: str, node: str, vmid: int, patience: Patience) -> None:
    if not is_busy():
        return
    patience.say(f"{node}: waiting for Proxmox' {what} of VM {vmid}, {duration(LONGEST_S)} at most")
    try:
        wait_for(is_busy, lambda busy: not busy, Wait(what, LONGEST_S, patience.clock, pace=PACE))
    except TimedOut as error:
        cure = f"wait for it to end: pvesh get /nodes/{node}/tasks --source active; then run again"
        raise InUse(f"Proxmox' {what} of VM {vmid} has not ended within {duration(LONGEST_S)}", "", cure) from error
