"""Decides whether the schedule on this machine would repair a VM, and says why not. Pure."""

from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from homelab.errors import ExitCode, Problem, join_hints, run_hint
from homelab.model import DAY_S, TAG_KEEP, K3sFacts, NodeFacts, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.model.settings import Config
from homelab.planning.schedule.signs import HELD_STEPS, ScheduledStep, Sign, VmActivity, list_reasons
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.schedule.last_scheduled_run import ScheduledRun

MAX_INTERVAL_MINUTES = 60
LONG_RUN_S = 10 * 60
"""A run is recorded when it ends, and one that rebuilds a VM takes about this long."""
SIGN_WORDS = {Sign.SHUT_DOWN: "stopped by hand", Sign.LOCK: "locked", Sign.CORDON: "cordoned"}


class State(Enum):
    """The state of self-repair. The values appear in the JSON."""

    ON = "on"
    NOT_SCHEDULED = "not-scheduled"
    WAITING = "waiting"
    OVERDUE = "overdue"
    FAILING = "failing"
    LIMITED = "limited"


class Schedule(NamedTuple):
    """What this machine knows about the scheduled runs of one `.env`."""

    is_installed: bool = False
    installed_at: float | None = None
    interval_minutes: int | None = None
    """The interval that follows from the times of a crontab line, which may lack --every."""
    last_run: ScheduledRun | None = None
    has_plain_cron_line: bool = False
    """The user's own crontab line runs homelab without --cron."""

    def measure_idle_s(self, now: float) -> float:
        """Return the time since the last run or the installation, whichever is later."""
        ended_at = self.last_run.ended_at if self.last_run else None
        return now - max(filter(None, (ended_at, self.installed_at)), default=now)


class SelfRepair(NamedTuple):
    """The state of self-repair, and the words for it."""

    state: State = State.NOT_SCHEDULED
    text: str = "no schedule on this machine"
    schedule: Schedule = Schedule()


def find_obstacle(node: NodeFacts, k3s_facts: K3sFacts, config: Config) -> str:
    """Return what keeps the schedule from repairing this VM, or an empty string."""
    if node.vm is None:
        return ""
    if not node.config.is_enabled:
        return f"{node.config.key('NODE_ENABLED')}=0"
    if vm_notes.read(node.vm.config).is_kept_by_user:
        return f"tagged {TAG_KEEP}"
    if node.vm.status.is_ha_managed:
        return "managed by HA"
    reasons = list_reasons(VmActivity(node, k3s_facts), config)
    holding = [reason for reason in reasons if ScheduledStep.START in HELD_STEPS[reason.sign]]
    return SIGN_WORDS.get(holding[0].sign, holding[0].why) if holding else ""


def judge(schedule: Schedule, limit: str, now: float, left_out: Sequence[str] = ()) -> SelfRepair:
    """Return the state of self-repair.

    `limit` says how the present settings will limit the next run's repairs, and is empty if they do not.
    `left_out` describes the VMs that the schedule skips.
    """
    run = schedule.last_run
    minutes = (run and run.interval_minutes) or schedule.interval_minutes or MAX_INTERVAL_MINUTES
    idle_s = schedule.measure_idle_s(now)
    patience_s = 2 * 60 * minutes + LONG_RUN_S  # two intervals, and a long run
    is_recent = run is not None and abs(now - run.ended_at) <= patience_s

    # Only a scheduler passes --every, and it may be one that homelab cannot see.
    was_started_by_scheduler = run and run.interval_minutes and is_recent
    if not (schedule.is_installed or was_started_by_scheduler):
        if schedule.has_plain_cron_line:
            return SelfRepair(text="your cron line lacks --cron: no backups or alerts", schedule=schedule)
        return SelfRepair(schedule=schedule)

    if run is None or not is_recent:
        if idle_s > patience_s:
            return SelfRepair(State.OVERDUE, f"not running: no check for {format_rough_duration(idle_s)}", schedule)
        return SelfRepair(State.WAITING, "scheduled, but has not run yet", schedule)

    ago = f"{format_rough_duration(now - run.ended_at)} ago"
    if run.exit_code == ExitCode.LOCKED:
        return SelfRepair(State.WAITING, f"waiting: another run was in progress {ago}", schedule)
    if run.exit_code == ExitCode.CONFIGURATION:
        return SelfRepair(State.FAILING, f"not working: .env was invalid {ago}", schedule)
    if not run.has_seen_vms:
        return SelfRepair(State.FAILING, f"not working: could not check the VMs {ago}", schedule)
    if limit := run.why_no_repairs or limit:
        return SelfRepair(State.LIMITED, f"limited: {limit}", schedule)
    return SelfRepair(State.ON, f"on{_describe_exceptions(left_out)}, checked {ago}", schedule)


def find_overdue(schedule: Schedule, now: float) -> Iterator[HealthFinding]:
    """Yield a finding if the schedule has started no run for a day."""
    idle_s = schedule.measure_idle_s(now)
    if idle_s > DAY_S:
        what = f"the schedule has started no run for {format_rough_duration(idle_s)}"
        cure = join_hints(
            "Check that its machine stays on, and that its scheduler is running.",
            run_hint("To see the schedule, run:", command("schedule --show")),
        )
        problem = Problem(what, "nothing is repaired, backed up or reported", cure)
        yield HealthFinding(HealthKind.SCHEDULE_OVERDUE, "schedule", Severity.WARNING, problem)


def _describe_exceptions(left_out: Sequence[str]) -> str:
    return f" except for {' and '.join(left_out)}" if left_out else ""
