"""Follows a home whose owner does nothing, until its schedule has healed it."""

from collections.abc import Callable

from pvelab.admin import SeedFailed
from support.quick_start import HOUR, QuickStart
from support.scenarios.world import ready_members


def ask(home: QuickStart, vm_name: str, line: str) -> str:
    """Return the output of a command in the VM. It is empty if the command fails, or the VM is off or hangs."""
    try:
        return home.lab.shell(vm_name, line)
    except (KeyError, SeedFailed):
        return ""


def is_ready(home: QuickStart, vm_name: str) -> bool:
    """Ask the VM itself as well, because Kubernetes takes a minute to notice that a node is gone."""
    is_active = "active" in ask(home, vm_name, "systemctl is-active k3s k3s-agent k3s-node || true").split()
    return is_active and vm_name in ready_members(home.lab)


def run_schedule_until(
    home: QuickStart,
    is_done: Callable[[], bool],
    since: float,
    limit_minutes: float,
    every: float = 2,
    *,
    is_aligned: bool = False,
) -> float | None:
    """Return the minutes from `since` until `is_done`, or None after the limit. After two hours, runs get rarer.

    If `is_aligned`, runs begin on the minute as cron's do. Otherwise the interval counts from the end of each run.
    """
    while not is_done():
        waited_minutes = (home.clock.now() - since) / 60
        if waited_minutes > limit_minutes:
            return None
        interval = every if waited_minutes < 2 * HOUR else waited_minutes / 10
        home.clock.advance(60 * interval - (home.clock.now() % (60 * interval) if is_aligned else 0))
        home.scheduled_runs()
    return (home.clock.now() - since) / 60
