"""Formats durations for all messages, in one notation. Pure."""

import math
from itertools import pairwise

UNIT_LENGTHS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}


def format_duration(seconds: float) -> str:
    """Format a duration with at most two adjacent units, such as `12s`, `5m`, `6m 12s` or `1h 5m`."""
    whole_s = max(int(seconds), 0)
    for (unit, length_s), (next_unit, next_length_s) in pairwise(UNIT_LENGTHS_S.items()):
        count, rest_s = divmod(whole_s, length_s)
        next_count = rest_s // next_length_s
        if count:
            return f"{count}{unit} {next_count}{next_unit}" if next_count else f"{count}{unit}"
    return f"{whole_s}s"


def format_period(seconds: float) -> str:
    """Format a duration in whole minutes, rounded up."""
    return format_duration(60 * max(math.ceil(seconds / 60), 1))


def format_rough_duration(seconds: float) -> str:
    """Format an age or an estimate, rounded down to the largest unit that fits at least twice, such as `5h`."""
    length_s = next((length_s for length_s in UNIT_LENGTHS_S.values() if seconds >= 2 * length_s), 1)
    return format_duration(seconds // length_s * length_s)
