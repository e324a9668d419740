"""What a node's task list says about a VM that is down: when it last ran, who stopped it, whether it starts. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from homelab.model import (
    BACKUP_TASK,
    CONSOLE_TASKS,
    CREATE_TASKS,
    DAY_S,
    DELETE_TASK,
    GRACE_AFTER_BOOT_S,
    MOST_CLOCK_DIFFERENCE_S,
    POWER_TASKS,
    RESTORE_TASK,
    RESTORING_TASKS,
    START_TASK,
    STOP_TASKS,
    TaskRow,
    VmFacts,
    is_same_boot,
)

CREATED_WITHIN_S = 60
"""Largest difference between a VM's creation time and the start of the task that created it."""
PAST_TASKS = 500
"""How many tasks of a VM are read to find its last start and stop: snapshots and backups add some each day."""
SAME_CAUSE_S = 3600
"""If another VM did not start on the same host either, so shortly before or after, that is the host's fault."""
CHANGES_NOTHING = frozenset({BACKUP_TASK, *CONSOLE_TASKS, *STOP_TASKS})
"""After such a task, a VM that did not start would not start now."""


def boot_time(now: int | None, uptime_s: int | None, our_now: float) -> int | None:
    """When the host booted, by its own clock. None if unknown.

    That is so too if its clock is days off: one without a battery may begin each boot with the same date.
    """
    if now is None or uptime_s is None or abs(now - our_now) > DAY_S:
        return None
    return now - uptime_s


def clock_trouble(
    vm: VmFacts, tasks: Sequence[TaskRow], now: int | None, host_boot_time: int | None, our_now: float
) -> str:
    """Why the times on a host do not tell what happened first; empty if they do, or could not be read.

    A host may boot with the time of a hardware clock that is wrong, or in local time, and set it right later.
    `now` is its present time, `our_now` that of this machine.
    """
    if now is None:
        return ""
    ahead_s = now - our_now
    if abs(ahead_s) > MOST_CLOCK_DIFFERENCE_S:
        difference = f"{abs(ahead_s) / DAY_S:.0f} days" if abs(ahead_s) > 2 * DAY_S else f"{abs(ahead_s) / 60:.0f} min"
        return f"the clock of {vm.node} is {difference} {'ahead of' if ahead_s > 0 else 'behind'} this machine's"
    if max([vm.config.created_at, *(task.start_time for task in tasks)]) > now + MOST_CLOCK_DIFFERENCE_S:
        return f"{vm.node} has tasks with a date in the future"
    last = _newest(task for task in tasks if task.kind == START_TASK)
    if last and host_boot_time and last.start_time > host_boot_time and not is_same_boot(last, host_boot_time):
        return f"the clock of {vm.node} was set after the VM's last start"
    return ""


def _got_its_vmid_at(vm: VmFacts, tasks: Sequence[TaskRow]) -> int:
    """Earlier tasks belong to another VM. A clone has the creation time of its original, so deletions count too."""
    deletions = (task.start_time for task in tasks if task.kind == DELETE_TASK and task.succeeded)
    return max([vm.config.created_at, *deletions])


def last_start(vm: VmFacts, now: int | None, tasks: Sequence[TaskRow]) -> int | None:
    """When the VM was last started, since it was created or restored, in the host's Unix time; None if unknown."""
    if vm.status.status == "running":
        return None if now is None else now - vm.status.uptime_s
    made_at = max([_got_its_vmid_at(vm, tasks), *(task.start_time for task in tasks if task.kind == RESTORE_TASK)])
    starts = (task for task in tasks if task.kind == START_TASK and task.succeeded)
    return max((task.start_time for task in starts if task.start_time >= made_at), default=None)


def has_old_disks(tasks: Sequence[TaskRow], since: int | None) -> bool:
    """Has the VM come back from a backup or snapshot since this time, such as that of its last start? None: ever."""
    return any(task.kind in RESTORING_TASKS and task.start_time >= (since or 0) for task in tasks)


def failed_start(vm: VmFacts, tasks: Sequence[TaskRow], host_boot_time: int | None) -> TaskRow | None:
    """The VM's last start, if it failed and nobody has changed the VM since.

    A start that failed while the host was coming up does not count: its storages or bridges may have been late.
    """
    if vm.status.status == "running" or host_boot_time is None:
        return None
    since = max(_got_its_vmid_at(vm, tasks), host_boot_time + GRACE_AFTER_BOOT_S)
    ended = (task for task in tasks if task.end_time is not None and task.start_time >= since)
    newest = _newest(task for task in ended if task.kind not in CHANGES_NOTHING)
    if newest is None or newest.kind != START_TASK or newest.succeeded or "already running" in newest.exit_status:
        return None
    return newest


def is_fault_of_host(failed: TaskRow, starts: Sequence[TaskRow]) -> bool:
    """Did another VM not start on the same host either, at about that time? `starts` are those of all its VMs."""
    others = [task for task in starts if task.vmid != failed.vmid and task.end_time is not None]
    nearest = min(others, key=lambda task: abs(task.start_time - failed.start_time), default=None)
    if nearest is None or nearest.succeeded:
        return False
    return abs(nearest.start_time - failed.start_time) <= SAME_CAUSE_S


def has_complete_task_list(vm: VmFacts, tasks: Sequence[TaskRow]) -> bool:
    """Does the node's task list go back to the VM's creation, without a migration or restore since?"""
    is_made_here = any(is_creation_of(vm, task) for task in tasks)
    made_at = vm.config.created_at
    is_other = any(task.kind in ("qmigrate", RESTORE_TASK) and task.start_time > made_at for task in tasks)
    return is_made_here and not is_other


def is_creation_of(vm: VmFacts, task: TaskRow) -> bool:
    """Did the task make the VM, by the time of creation in its configuration? `task` is one of its VMID."""
    return task.kind in CREATE_TASKS and abs(task.start_time - vm.config.created_at) <= CREATED_WITHIN_S


def last_power_task(vm: VmFacts, tasks: Sequence[TaskRow]) -> TaskRow | None:
    """The newest finished task that started or stopped this VM, whether or not it succeeded."""
    ended = (task for task in tasks if task.kind in POWER_TASKS and task.end_time is not None)
    since = _got_its_vmid_at(vm, tasks)
    return _newest(task for task in ended if task.start_time >= since)


def _newest(tasks: Iterable[TaskRow]) -> TaskRow | None:
    return max(tasks, key=lambda task: task.start_time, default=None)
