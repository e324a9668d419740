"""Decides what a frequent schedule has to wait for. Pure."""

DELAY_S = 30 * 60


def is_frequent(interval_minutes: int | None) -> bool:
    """Return whether a schedule with this interval gets the delays."""
    return interval_minutes is not None and interval_minutes * 60 < DELAY_S
