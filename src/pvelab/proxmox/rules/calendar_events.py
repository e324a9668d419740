"""The common forms of a job's schedule, in UTC. Source: the appendix "Calendar Events" of the Proxmox VE manual."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import count

DAY_S = 86_400
WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
ALIASES = {"hourly": "*:00", "daily": "00:00", "weekly": "mon 00:00", "monthly": "*-*-01 00:00"}
EVENT = re.compile(r"(?:([a-z.,]+) ?)?(?:\*-\*-(\S+) )?(?:(?:(\S+):)?(\S+))?")


def list_times(schedule: str, after: int) -> Iterator[int]:
    """Yield the schedule's times without end. Raise ValueError for a form that is not emulated."""
    match = EVENT.fullmatch(ALIASES.get(schedule, schedule.lower()))
    if match is None:
        raise ValueError(schedule)
    weekdays = _expand(re.sub("[a-z]+", lambda name: str(WEEKDAYS.index(name[0])), match[1] or "*"), range(7))
    days = _expand(match[2] or "*", range(1, 32))
    hours = _expand(match[3] or ("*" if match[4] else "0"), range(24))
    minutes = _expand(match[4] or "0", range(60))
    for midnight in count(after - after % DAY_S, DAY_S):
        date = datetime.fromtimestamp(midnight, UTC)
        if date.weekday() in weekdays and date.day in days:
            times = (midnight + 3600 * hour + 60 * minute for hour in hours for minute in minutes)
            yield from (time for time in times if time > after)


def _expand(field: str, allowed: range) -> list[int]:
    """Return the values of a field such as `2,22`, `1..5` or `*/2`."""
    values: set[int] = set()
    for part in field.replace("*", f"{allowed[0]}..{allowed[-1]}").split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("..")
        end = last or (allowed[-1] if step else first)
        values.update(range(int(first), int(end) + 1, int(step or 1)))
    if not values or not values.issubset(allowed):
        raise ValueError(field)
    return sorted(values)
