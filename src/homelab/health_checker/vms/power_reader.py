"""Reads a VM's tasks and its host's clock from Proxmox, for the functions in power_history.py."""

from collections.abc import Sequence
from functools import partial

from homelab.clients.proxmox.errors import QEMU_FAILED, extract_failure_reason, has_external_cause
from homelab.context import Context
from homelab.errors import or_none
from homelab.health_checker.vms.power_history import (
    TASK_HISTORY_LIMIT,
    boot_time,
    failed_start,
    find_clock_problem,
    has_complete_task_list,
    is_host_at_fault,
    last_arrival,
    last_power_task,
    last_start,
    was_restored_since,
    without_migration_stops,
)
from homelab.model import (
    BACKUP_TASK,
    CREATE_TASKS,
    DELETE_TASK,
    START_TASK,
    PowerHistory,
    StartFailure,
    TaskRow,
    VmFacts,
)
from homelab.model.proxmox import MIGRATE_TASK
from homelab.runtime.thread_pool import ThreadPool

NEW_VM_TASKS = {DELETE_TASK, *CREATE_TASKS}
STOPPED_BY_BACKUP = "stopping virtual guest"
"""Appears in the log of a backup in stop mode. Source: PVE/VZDump.pm."""


class PowerReader:
    """Finds out when VMs were started and stopped, and by whom. Read-only."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._pve = context.pve

    def read_history(self, vm: VmFacts) -> PowerHistory:
        """Return the history of the VM's starts and stops. Raise Failed if the host's tasks cannot be read."""
        with ThreadPool() as pool:
            uptime = pool.submit(or_none, lambda: self._pve.host(vm.node).uptime_s)
            clock = pool.submit(or_none, lambda: self._pve.host_time(vm.node))
            tasks = () if vm.is_running else self._pve.tasks(vm.node, vmid=vm.vmid, limit=TASK_HISTORY_LIMIT)

        uptime_s = uptime.result()
        host_now = clock.result()
        local_now = self._context.clock.now()

        # `tasks` are those on the VM's present host. `all_tasks` also has those on the hosts that it has left.
        all_tasks = tasks if vm.is_running else self.add_tasks_of_earlier_hosts(vm, tasks)
        started = last_start(vm, host_now, all_tasks)
        booted_at = boot_time(host_now, uptime_s, local_now)
        clock_problem = find_clock_problem(vm, tasks, host_now, booted_at, local_now)

        return PowerHistory(
            host_uptime_s=uptime_s,
            host_boot_time=booted_at,
            last_vm_start_time=started and max(started, last_arrival(all_tasks)),
            has_never_run=started is None and not clock_problem and has_complete_task_list(vm, tasks),
            last_power_task=self._started_by_backup(vm.node, last_power_task(vm, all_tasks)),
            is_unused=started is None and any(task.succeeded and task.kind in NEW_VM_TASKS for task in tasks),
            start_failure=self._start_failure(vm.node, None if clock_problem else failed_start(vm, tasks, booted_at)),
            clock_trouble=clock_problem,
            is_freshly_restored=was_restored_since(all_tasks, started),
        )

    def add_tasks_of_earlier_hosts(self, vm: VmFacts, tasks: Sequence[TaskRow]) -> Sequence[TaskRow]:
        """Return the VM's tasks on its present host and, if it was ever migrated, on the others that respond."""
        is_away_from_home = any(
            block.is_migrated and block.vm_name == vm.config.name.lower() for block in self._context.config.nodes
        )
        if self._context.cluster is None or not (is_away_from_home or any(task.kind == MIGRATE_TASK for task in tasks)):
            return tasks

        others = [
            member.name for member in self._context.cluster.members if member.is_online and member.name != vm.node
        ]
        read = partial(self._pve.tasks, vmid=vm.vmid, limit=TASK_HISTORY_LIMIT)
        with ThreadPool() as pool:
            by_host = list(pool.map(lambda host: or_none(partial(read, host)) or (), others))
        return without_migration_stops([task for listed in (tasks, *by_host) for task in listed])

    def _start_failure(self, host: str, failed: TaskRow | None) -> StartFailure | None:
        """Return why a start failed, and whether the cause may lie outside the VM."""
        if failed is None:
            return None

        log = or_none(lambda: self._pve.task_log(host, failed.upid)) if QEMU_FAILED in failed.exit_status else ()
        starts = or_none(lambda: self._pve.tasks(host, kind=START_TASK))
        why = extract_failure_reason(failed.exit_status, log or ())
        is_unclear = log is None or starts is None or is_host_at_fault(failed, starts)
        return StartFailure(why, is_unclear or has_external_cause(why))

    def _started_by_backup(self, host: str, task: TaskRow | None) -> TaskRow | None:
        """Return the last power task, turned into a start if it is a shutdown by a backup.

        A backup in stop mode shuts the VM down and then starts it again without a task of its own.
        """
        if task is None or (task.kind, task.user, task.token_id) != ("qmshutdown", "root@pam", ""):
            return task

        backups = self._pve.tasks(host, kind=BACKUP_TASK, limit=TASK_HISTORY_LIMIT)
        is_from_backup = any(
            backup.start_time <= task.start_time <= (backup.end_time or 0)
            and backup.vmid in ("", task.vmid)
            and self._is_stop_mode_backup(host, backup)
            for backup in backups
        )
        return task._replace(kind="qmstart") if is_from_backup else task

    def _is_stop_mode_backup(self, host: str, backup: TaskRow) -> bool:
        """Return whether the backup ran in stop mode, or False if its log cannot be read.

        A shutdown during any other backup was requested by someone else.
        """
        log = or_none(lambda: self._pve.task_log(host, backup.upid)) or ()
        return any(STOPPED_BY_BACKUP in line for line in log)
