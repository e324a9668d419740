"""What the other commands do about a schedule on another machine. A failure there never fails them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from homelab import config
from homelab.assessment.status import self_repair
from homelab.assessment.status.self_repair import Schedule, SelfRepair, State
from homelab.assessment.status.snapshot import StatusSnapshot
from homelab.clients.ssh.connect import NoAnswer
from homelab.config import writer
from homelab.context.schedule_control import PAUSED, REVOKED
from homelab.errors import (
    ExitCode,
    Failed,
    HomelabError,
    Locked,
    Problem,
    Silent,
    join_hints,
    or_none,
    run_hint,
)
from homelab.model.settings import Config, Via
from homelab.operations.remote_schedule import exchange, machine, settings_copy
from homelab.operations.remote_schedule.protocol import RemoteState
from homelab.report import Report
from homelab.runtime.clock import Clock
from homelab.runtime.invocation import command, version
from homelab.state.schedule import installation

BRIEF_DOWNLOAD_S = 3
"""How long a command that only reads waits for a backup."""


def is_on(settings: Config) -> bool:
    """Return whether another machine runs the schedule of these settings."""
    return bool(settings.schedule.name) and installation.find_own() is None


def find_machine(env_file: Path | None) -> str:
    """Return SCHEDULE_ON, even if other keys are invalid. It is empty on that machine itself."""
    path = or_none(lambda: writer.find_existing_file(env_file))  # not a pipe, which can be read only once
    if path is None or installation.find_own():
        return ""
    existing = or_none(lambda: writer.read_existing_settings(path))
    return existing.values.get("SCHEDULE_ON", "") if existing else ""


def load_settings(env_file: Path | None, via: Via) -> Config | None:
    """Return the settings if they are readable and another machine runs their schedule."""
    if not find_machine(env_file):
        return None
    settings = or_none(lambda: config.load(env_file, via))
    return settings if settings and is_on(settings) else None


def connect(settings: Config, report: Report, clock: Clock) -> AbstractContextManager[machine.Machine]:
    return machine.connect(settings, str(settings.schedule.machine), settings.schedule.name, report, clock)


def run_between_exchanges(
    name: str, work: Callable[[], int], env_file: Path | None, via: Via, report: Report, clock: Clock
) -> int:
    """Run the command `name`, which changes something, and return its exit code.

    The exchange before it gives `restore latest` the newest backup, and keeps the schedule from undoing the command
    with old settings. The exchange after it sends what the command has changed.
    """
    error = _exchange(env_file, via, report, clock)
    is_dead = error is not None and any(isinstance(cause, NoAnswer | Silent) for cause in error.chain)
    code = work()
    if not is_dead and code != ExitCode.INTERRUPTED:
        error = _exchange(env_file, via, report, clock, after=name)
    if error and name == "restore" and code == ExitCode.OK:
        cure = run_hint("Once its machine responds, run:", command("schedule"))
        report.warn(Problem("self-repair stays paused", "the schedule does not know of this restore yet", cure))
    return code


def _exchange(env_file: Path | None, via: Via, report: Report, clock: Clock, *, after: str = "") -> HomelabError | None:
    """Fetch the newest backup and send what has changed. If that fails, warn and return the error."""
    settings = load_settings(env_file, via)
    if settings is None:
        return None
    try:
        with connect(settings, report, clock) as there:
            state = there.read_state()
            exchange.fetch_backup(settings, there, state, report)
            # No digest shows that a host is back, or that ~/.ssh/known_hosts has another key.
            is_forced = after == "trust" or (bool(after) and state.receipt.awaits_host)
            exchange.send_changes(settings, via, there, state.receipt, report, is_forced=is_forced)
    except (Failed, Locked) as error:
        cure = run_hint("It keeps its previous settings. Once that is solved, run:", command("schedule"))
        report.warn(Problem(f"the schedule on {settings.schedule.machine} was not updated", str(error), cure))
        return error
    return None


def inspect(settings: Config, report: Report, clock: Clock) -> RemoteState | Problem | None:
    """Return the schedule's state, why that is unknown, or None if there is no schedule. Fetch its newest backup."""
    if not is_on(settings):
        return None
    try:
        with connect(settings, report, clock) as there:
            state = there.read_state()
            exchange.fetch_backup(settings, there, state, report, BRIEF_DOWNLOAD_S)
    except Failed as error:
        return error.problem
    return state


def add_to_status(
    status: StatusSnapshot, settings: Config, state: RemoteState | Problem, left_out: Sequence[str], clock: Clock
) -> StatusSnapshot:
    """Return the status with the schedule, its warnings, and the last repair of either machine."""
    repairs = (status.last_repair, None if isinstance(state, Problem) else state.last_repair)
    return status._replace(
        self_repair=judge(settings, state, status.now, left_out),
        last_repair=max(filter(None, repairs), key=lambda repair: repair.noted_at, default=None),
        warnings=(*status.warnings, *list_warnings(settings, state, clock)),
    )


def judge(settings: Config, state: RemoteState | Problem, now: float, left_out: Sequence[str] = ()) -> SelfRepair:
    """Return the state of self-repair. Pure."""
    where = settings.schedule.machine
    if isinstance(state, Problem):
        return SelfRepair(State.FAILING, f"unknown: {state.what}")
    if not state.is_scheduled:
        return SelfRepair(State.NOT_SCHEDULED, f"no schedule on {where}")
    verdict = self_repair.judge(Schedule(True, state.installed_at, None, state.last_run), "", now, left_out)
    if state.last_run and state.last_run.repair_limit in (PAUSED, REVOKED):
        verdict = verdict._replace(text=state.last_run.repair_limit)
    return verdict._replace(text=f"{verdict.text} ({where})")


def list_warnings(settings: Config, state: RemoteState | Problem, clock: Clock) -> Iterator[Problem]:
    """Yield the ways in which the schedule differs from this computer, or why that is unknown."""
    title = f"the schedule on {settings.schedule.machine}"
    if isinstance(state, Problem):
        move_hint = run_hint("To move it to another host, run:", command("schedule --on HOST"))
        yield Problem(f"{title} may not be running", state.why, join_hints(state.cure, move_hint))
        return
    cure = run_hint("To update it, run:", command("schedule"))
    if state.last_run and state.last_run.repair_limit == REVOKED:
        yield Problem(f"{title} needs a new API token", cure=cure)
    if state.last_run and state.last_run.repair_limit == PAUSED:
        yield Problem(
            f"{title} was paused at its last run",
            cure=run_hint("If that outlasts the restore, run:", command("schedule")),
        )
    if state.version != version():
        yield Problem(f"{title} runs homelab {state.version}, and this is {version()}", cure=cure)
    try:
        own = exchange.build_receipt(settings, settings_copy.build(settings.file), clock)
    except Failed as error:
        yield Problem(f"{title} keeps its previous settings", str(error), error.cure)
        return
    if exchange.is_conflict(own, state.receipt):
        yield Problem(f"{title} has different settings from another computer", cure=cure)
    elif own.settings_digest != state.receipt.settings_digest:
        yield Problem(f"{title} does not have your latest edits", cure=cure)
