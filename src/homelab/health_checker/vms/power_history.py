"""Pure functions that read from a node's task list when a VM last ran, who stopped it, and whether it starts."""

from collections.abc import Iterable, Sequence

from homelab.clients.proxmox.errors import was_already_running
from homelab.model import (
    BACKUP_TASK,
    CONSOLE_TASKS,
    CREATE_TASKS,
    DAY_S,
    DELETE_TASK,
    GRACE_AFTER_BOOT_S,
    MAX_CLOCK_SKEW_S,
    POWER_TASKS,
    RESTORE_TASK,
    RESTORING_TASKS,
    START_TASK,
    STOP_TASKS,
    TaskRow,
    VmFacts,
    is_same_boot,
)
from homelab.model.proxmox import MIGRATE_TASK
from homelab.runtime.durations import format_duration

CREATED_WITHIN_S = 60
"""Largest difference between a VM's creation time and the start of the task that created it."""
TASK_HISTORY_LIMIT = 500
"""How many tasks are read to find a VM's last start and stop. Snapshots and backups add several each day."""
SAME_CAUSE_S = 3600
"""If another VM on the host failed to start within this time, the host is at fault."""
NEUTRAL_TASKS = frozenset({BACKUP_TASK, *CONSOLE_TASKS, *STOP_TASKS})
"""Tasks that cannot have fixed a VM that failed to start."""


def boot_time(now: int | None, uptime_s: int | None, our_now: float) -> int | None:
    """Return when the host booted, by its own clock, or None if that is unknown.

    It is also unknown if the clock is days off, because a clock without a battery may start each boot at the same date.
    """
    if now is None or uptime_s is None or abs(now - our_now) > DAY_S:
        return None
    return now - uptime_s


def find_clock_problem(
    vm: VmFacts, tasks: Sequence[TaskRow], now: int | None, host_boot_time: int | None, our_now: float
) -> str:
    """Return why the host's timestamps cannot order events, or "" if they can or the clock was unreadable.

    A host may boot with a hardware clock that is wrong or in local time, and correct it later. `now` is the host's
    current time, and `our_now` is this machine's.
    """
    if now is None:
        return ""

    ahead_s = now - our_now
    if abs(ahead_s) > MAX_CLOCK_SKEW_S:
        difference = format_duration(round(abs(ahead_s) / 60) * 60)
        return f"the clock of {vm.node} is {difference} {'ahead of' if ahead_s > 0 else 'behind'} this machine"
    if max([vm.config.created_at, *(task.start_time for task in tasks)]) > now + MAX_CLOCK_SKEW_S:
        return f"{vm.node} has tasks with a date in the future"

    # A start that is dated after the host's boot must belong to that boot.
    last = _newest(task for task in tasks if task.kind == START_TASK)
    if last and host_boot_time and last.start_time > host_boot_time and not is_same_boot(last, host_boot_time):
        return f"the clock of {vm.node} was changed after the VM was last started"
    return ""


def _vmid_assigned_at(vm: VmFacts, tasks: Sequence[TaskRow]) -> int:
    """Return when the VM got its VMID. Earlier tasks belong to another VM.

    Deletions count too, because a clone inherits the creation time of its original.
    """
    deletions = (task.start_time for task in tasks if task.kind == DELETE_TASK and task.succeeded)
    return max([vm.config.created_at, *deletions])


def last_start(vm: VmFacts, now: int | None, tasks: Sequence[TaskRow]) -> int | None:
    """Return the host's Unix time of the VM's last start since it was created or restored, or None if unknown."""
    if vm.status.is_running_or_paused:
        return None if now is None else now - vm.status.uptime_s
    created_at = max([_vmid_assigned_at(vm, tasks), *(task.start_time for task in tasks if task.kind == RESTORE_TASK)])
    starts = (task for task in tasks if task.kind == START_TASK and task.succeeded)
    return max((task.start_time for task in starts if task.start_time >= created_at), default=None)


def last_arrival(tasks: Iterable[TaskRow]) -> int:
    """Return when the VM's last successful migration ended, or 0 if there is none."""
    return max((task.end_time or 0 for task in tasks if task.kind == MIGRATE_TASK and task.succeeded), default=0)


def without_migration_stops(tasks: Sequence[TaskRow]) -> list[TaskRow]:
    """Return the tasks without the stops during a migration, which only end its second QEMU process."""
    periods = [(task.start_time, task.end_time or 0) for task in tasks if task.kind == MIGRATE_TASK]
    return [
        task
        for task in tasks
        if task.kind not in STOP_TASKS or not any(start < task.start_time < end for start, end in periods)
    ]


def was_restored_since(tasks: Sequence[TaskRow], since: int | None) -> bool:
    """Return whether the VM was restored from a backup or snapshot after `since`, or ever if that is None."""
    return any(task.kind in RESTORING_TASKS and task.start_time >= (since or 0) for task in tasks)


def failed_start(vm: VmFacts, tasks: Sequence[TaskRow], host_boot_time: int | None) -> TaskRow | None:
    """Return the VM's last start task, if it failed and nobody has changed the VM since.

    A start that failed while the host was booting does not count, because storages or bridges may not have been ready.
    """
    if vm.status.is_running_or_paused or host_boot_time is None:
        return None
    since = max(_vmid_assigned_at(vm, tasks), host_boot_time + GRACE_AFTER_BOOT_S)
    ended = (task for task in tasks if task.end_time is not None and task.start_time >= since)
    newest = _newest(task for task in ended if task.kind not in NEUTRAL_TASKS)
    if newest is None or newest.kind != START_TASK or newest.succeeded or was_already_running(newest.exit_status):
        return None
    return newest


def is_host_at_fault(failed: TaskRow, starts: Sequence[TaskRow]) -> bool:
    """Return whether another VM on the host failed to start at about the same time.

    `starts` are the start tasks of all VMs on the host.
    """
    others = [task for task in starts if task.vmid != failed.vmid and task.end_time is not None]
    nearest = min(others, key=lambda task: abs(task.start_time - failed.start_time), default=None)
    if nearest is None or nearest.succeeded:
        return False
    return abs(nearest.start_time - failed.start_time) <= SAME_CAUSE_S


def has_complete_task_list(vm: VmFacts, tasks: Sequence[TaskRow]) -> bool:
    """Return whether the node's task list goes back to the VM's creation, with no migration or restore since."""
    was_created_here = any(is_creation_of(vm, task) for task in tasks)
    created_at = vm.config.created_at
    was_moved_or_restored = any(
        task.kind in (MIGRATE_TASK, RESTORE_TASK) and task.start_time > created_at for task in tasks
    )
    return was_created_here and not was_moved_or_restored


def is_creation_of(vm: VmFacts, task: TaskRow) -> bool:
    """Return whether this task of the VM's VMID created it, judging by the creation time in its config."""
    return task.kind in CREATE_TASKS and abs(task.start_time - vm.config.created_at) <= CREATED_WITHIN_S


def last_power_task(vm: VmFacts, tasks: Sequence[TaskRow]) -> TaskRow | None:
    """Return the newest finished task that started or stopped this VM, whether or not it succeeded."""
    ended = (task for task in tasks if task.kind in POWER_TASKS and task.end_time is not None)
    since = _vmid_assigned_at(vm, tasks)
    return _newest(task for task in ended if task.start_time >= since)


def _newest(tasks: Iterable[TaskRow]) -> TaskRow | None:
    return max(tasks, key=lambda task: task.start_time, default=None)
