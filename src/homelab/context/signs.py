"""Reads a VM's running tasks, and asks planning/schedule/signs.py whether someone is at work on it.

Ask only when a step has work to do, because a scheduled run sends requests for each question. Any other run reads
nothing, and its answer is always that nobody is at work.
"""

from collections.abc import Sequence

from homelab.context.lifecycle import Context
from homelab.errors import Blocked, or_none
from homelab.model import CONSOLE_TASKS, TaskRow, VmFacts
from homelab.model.hold import HeldWork, Hold
from homelab.planning.schedule.signs import (
    HELD_STEPS,
    Reason,
    ScheduledStep,
    Sign,
    VmActivity,
    find_reason_to_leave_alone,
)

REPAIRS = frozenset({ScheduledStep.RESET, ScheduledStep.THAW, ScheduledStep.MOUNT})
MAX_TASKS = 1000


class LeftAlone(Blocked):
    """A scheduled run does not take a step, because someone may be at work on the VM."""

    def __init__(self, vm_name: str, reason: Reason) -> None:
        super().__init__(f"{vm_name} is left alone", reason.why, reason.cure)
        self.sign = reason.sign


def ask_who_is_at_work(
    context: Context, step: ScheduledStep, activity: VmActivity, *, reuses_tasks: bool = False
) -> Reason | None:
    """Return why this run must not take the step now, or None if it may. A held repair is noted in the run's result.

    With `reuses_tasks`, a host is asked only if `context.running_tasks` lacks it. Clear that before you act.
    """
    vm = activity.node.vm
    if vm is None or not context.config.request.is_unattended:
        return None
    tasks = _read_tasks(context, step, vm, reuses_tasks=reuses_tasks)
    reason = find_reason_to_leave_alone(step, activity._replace(tasks=tasks), context.config)
    if reason and step in REPAIRS:
        note_hold(context, HeldWork.REPAIR, activity, reason)
    return reason


def note_hold(context: Context, work: HeldWork, activity: VmActivity, reason: Reason | None) -> None:
    """Add to the run's result whether the work was held back, so that a sign that lasts is reported."""
    now = context.clock.now()
    hold = Hold(work, reason.sign.name, reason.why, reason.cure, now, now) if reason else None
    context.result.holds[activity.node.config.vm_name] = hold


def require_nobody_at_work(context: Context, step: ScheduledStep, activity: VmActivity) -> None:
    """Raise LeftAlone if this run must not take the step now. Read-only."""
    if reason := ask_who_is_at_work(context, step, activity):
        raise LeftAlone(activity.node.config.vm_name, reason)


def _read_tasks(context: Context, step: ScheduledStep, vm: VmFacts, *, reuses_tasks: bool) -> list[TaskRow] | None:
    """Return the VM's running tasks and, if they hold this step back, all of its consoles. Return None if unknown."""
    hosts = [vm.node]
    if context.cluster and step in HELD_STEPS[Sign.CONSOLE]:
        # A console is a task of the host whose web interface has opened it, which need not be the VM's host.
        hosts += sorted(context.cluster.online_names - {vm.node})

    tasks: list[TaskRow] = []
    for host in hosts:
        running = _recall_tasks(context, host, vm) if reuses_tasks else _ask_host(context, host, vmid=vm.vmid)
        if running is None:
            return None
        tasks += [task for task in running if host == vm.node or task.kind in CONSOLE_TASKS]
    return tasks


def _recall_tasks(context: Context, host: str, vm: VmFacts) -> Sequence[TaskRow] | None:
    """Return the VM's tasks on this host from one answer that all VMs share."""
    if host not in context.running_tasks:
        context.running_tasks[host] = _ask_host(context, host, vmid=None)
    running = context.running_tasks[host]
    return None if running is None else [task for task in running if task.vmid == str(vm.vmid)]


def _ask_host(context: Context, host: str, vmid: int | None) -> Sequence[TaskRow] | None:
    return or_none(lambda: context.pve.tasks(host, vmid=vmid, limit=MAX_TASKS, is_active=True, includes_consoles=True))
