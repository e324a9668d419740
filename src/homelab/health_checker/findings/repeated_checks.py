"""Repeats a daily check that has found an error, so that its alert can wait and its all-clear does not take a day."""

from homelab.context import Context
from homelab.errors import Failed
from homelab.health_checker.findings.checks import CHECKS, Check, Tier
from homelab.model import Outcome, Severity, Status
from homelab.model.failure_history import WAIT_S
from homelab.model.health import Health, HealthKind
from homelab.report.text import ALL_NODES
from homelab.state.schedule import delays
from homelab.state.schedule.delays import Delay

REPEAT_S = 15 * 60
"""How often the check of a confirmed error is repeated. Most of these checks log in to every VM."""
UNCONFIRMED = "unconfirmed"
"""The kind of the record of a new error, until its check is repeated after WAIT_S."""
KEYS = {check.kind: f"check:{check.kind.value}" for check in CHECKS if check.tier is Tier.DAILY}
"""The subject under which the last failure of each daily check is stored."""


def list_checks(context: Context) -> list[Check]:
    """Return all checks. In a scheduled run, those whose repetition is due do not wait for the next day."""
    if not context.report.is_cron or ALL_NODES in context.result.muted_labels:
        return list(CHECKS)

    now = context.clock.now()
    stored = delays.read(context.state_dir, now)
    due = {kind for kind, key in KEYS.items() if key in stored and _is_due(stored[key], now)}
    return [check._replace(tier=Tier.OFTEN, needs_login=False) if check.kind in due else check for check in CHECKS]


def record(context: Context, health: Health) -> None:
    """In a scheduled run, store which daily checks have failed.

    If the schedule runs frequently, also hold back the alerts for the errors that are still unconfirmed.
    """
    if not context.report.is_cron:
        return

    now = context.clock.now()
    stored = delays.read(context.state_dir, now)
    failed = {key: _follow(stored.get(key), health, kind, now) for kind, key in KEYS.items()}
    try:
        delays.update(context.state_dir, now, failed)
    except Failed:  # without a record, an error would stay unconfirmed for ever
        return

    for kind, key in KEYS.items():
        last = failed[key]
        if last and last.kind == UNCONFIRMED and context.config.request.is_frequent:
            context.result.excused_warnings.add(kind.value)


def _is_due(last: Delay, now: float) -> bool:
    return now - last.since >= (WAIT_S if last.kind == UNCONFIRMED else REPEAT_S)


def _follow(last: Delay | None, health: Health, kind: HealthKind, now: float) -> Delay | None:
    """Return the record of a check after this run, or None if it has no error that may still last."""
    errors = (finding for finding in health.of_kind(kind) if finding.severity is Severity.ERROR)
    failures = tuple(Outcome(error.label, Status.FAILED, error.subject) for error in errors)
    if last is None:
        return Delay(now, UNCONFIRMED, failures) if failures else None

    # The error is not known to be over if the check was not made, or could not see the VM that had it.
    is_hidden = kind not in health.checked or any(failure.label in health.unseen for failure in last.failures)
    if not (failures or is_hidden):
        return None

    # After a due repetition, the new record counts as confirmed, and the wait for the next repetition begins.
    return Delay(now, problems=failures or last.problems) if _is_due(last, now) else last
