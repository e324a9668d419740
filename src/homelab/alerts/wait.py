"""Decides when a frequent schedule reports a failure. Pure.

A reboot or a backup looks like a failure for a few minutes, so a failure has to last, or to keep returning.
"""

from homelab.model import DAY_S, NodePlan
from homelab.model.failure_history import WAIT_S, FailureHistory
from homelab.model.history import HOUR_S
from homelab.planning.schedule.repeated_stops import keeps_going_down

HOURLY_LIMIT = 3
DAILY_LIMIT = 6
"""A failure that has begun this often is reported at once."""


def follow(history: FailureHistory, now: float, *, is_failing: bool) -> FailureHistory:
    """Return the history after a run. A failure that returns within WAIT_S of its beginning is still the same one."""
    if is_failing and history.is_failing:
        return history
    recent = [time for time in history.began_at if now - time < DAY_S]
    if is_failing and (not recent or now - recent[-1] >= WAIT_S):
        recent.append(now)
    return FailureHistory(tuple(recent), is_failing, flapping_reported_at=history.flapping_reported_at)


def measure_duration_s(history: FailureHistory, now: float) -> float:
    """Return how long the present failure has lasted, or 0 if there is none."""
    return now - history.began_at[-1] if history.is_failing else 0


def describe_flapping(history: FailureHistory, now: float) -> str:
    """Return how often the failure has begun, such as `at least 3 times within an hour`, or "" if that is no news."""
    if _count(history, now - HOUR_S) >= HOURLY_LIMIT:  # the first alert stays open, so this sends no more
        return f"at least {HOURLY_LIMIT} times within an hour"
    if _count(history, now - DAY_S) >= DAILY_LIMIT and not _was_reported_today(history):
        return f"at least {DAILY_LIMIT} times within a day"
    return ""


def _count(history: FailureHistory, since: float) -> int:
    return sum(time > since for time in history.began_at)


def _was_reported_today(history: FailureHistory) -> bool:
    """Return whether an alert in the day before the latest failure has said that it keeps returning."""
    reported_at = history.flapping_reported_at
    return reported_at != 0 and 0 < history.began_at[-1] - reported_at < DAY_S


def is_due(history: FailureHistory, now: float) -> bool:
    """Return whether the present failure has waited long enough."""
    return history.is_reported or bool(describe_flapping(history, now)) or measure_duration_s(history, now) >= WAIT_S


def is_urgent(node: NodePlan) -> bool:
    """Return whether the VM's failure is that of a repair, announces a rebuild, or follows several crashes."""
    return node.is_write or node.announces_rebuild or keeps_going_down(node.facts)
