"""Makes a scheduled run give way to another machine's run, silently unless something has waited for too long."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from homelab import phases
from homelab.context import Context
from homelab.errors import Failed, LockedOut, or_none
from homelab.k3s_manager import K3sManager
from homelab.model import DAY_S, Plan, Verdict
from homelab.planning.schedule.throttle import OUTAGE_GRACE_S, list_waiting_vms
from homelab.runtime.durations import format_rough_duration
from homelab.state.records import hangs
from homelab.state.schedule import delays
from homelab.state.schedule.delays import Delay

KEY_PREFIX = "locked-out:"
RECOVERY_GRACE_S = 3600
SCHEDULE = ""
"""Stands in for a VM's name in the record of how long the schedule itself has waited."""


@contextmanager
def giving_way(context: Context) -> Iterator[None]:
    """Run the block, unless this is a scheduled run and another run holds the lock.

    In that case, only look at the VMs and raise LockedOut, because whatever looks broken may be the other run's work.
    """
    if not context.report.is_cron:
        yield
        return
    plan = None
    try:
        if context.other_run:
            plan = phases.make_plan(context, K3sManager(context))
            _record_hangs(context, plan)
            context.give_way()  # raises LockedOut, unless that run has ended by now
        yield
    except LockedOut as error:
        _excuse_or_explain(context, context.result.plan or plan, error)
        raise
    _record_waits(context, [])  # nothing is waiting any more


def _record_hangs(context: Context, plan: Plan) -> None:
    """Record which VMs hang, so that their time to recover passes, and they are restarted once the lock is free."""
    with suppress(Failed):
        for node in plan.all_facts:
            if node.vm and (node.is_hung or node.verdict is Verdict.HEALTHY):
                is_hung = node.is_hung and not node.vm.status.is_qemu_blocked
                hangs.record_state(context.journal, node.vm, is_hung=is_hung)


def _excuse_or_explain(context: Context, plan: Plan | None, error: LockedOut) -> None:
    """Keep the run silent, or make its error say what has waited for too long."""
    waited_s = _record_waits(context, [SCHEDULE, *(list_waiting_vms(plan) if plan else ())])
    overdue = [name for name, seconds in waited_s.items() if name != SCHEDULE and seconds >= OUTAGE_GRACE_S]
    if plan and overdue and context.cluster_lock.is_kept_alive():  # a rebuild is then that run's work
        rebuilding = {node.config.vm_name for node in plan.nodes if node.facts.past.unfinished_rebuild}
        overdue = [name for name in overdue if name not in rebuilding]

    if or_none(context.cluster_lock.find_recovery):  # its VMs are expected to be down, but its lock never expires
        if waited_s[SCHEDULE] < RECOVERY_GRACE_S:
            context.result.is_waiting_for_lock = True
            return
        what = "a recovery has been unfinished for over an hour, and nothing is repaired meanwhile"
        context.interruption.request(LockedOut(what, "", error.cure))
        return

    if overdue:
        what = f"{', '.join(overdue)} {'are' if len(overdue) > 1 else 'is'} waiting for a repair"
    elif waited_s[SCHEDULE] >= DAY_S:
        what = f"scheduled runs have been locked out for {format_rough_duration(waited_s[SCHEDULE])}"
    else:
        context.result.is_waiting_for_lock = True
        return
    context.interruption.request(LockedOut(what, str(error), error.cure))


def _record_waits(context: Context, names: Sequence[str]) -> dict[str, float]:
    """Record that only these are waiting for the lock, and return for how many seconds each has been."""
    now = context.clock.now()
    known = delays.read(context.state_dir, now)
    waits = {KEY_PREFIX + name: known.get(KEY_PREFIX + name, Delay(now)) for name in names}
    ended = dict.fromkeys(key for key in known if key.startswith(KEY_PREFIX))  # None removes a delay
    with suppress(Failed):  # the notification says that nothing can be saved
        delays.update(context.state_dir, now, {**ended, **waits})
    return {name: now - waits[KEY_PREFIX + name].since for name in names}
