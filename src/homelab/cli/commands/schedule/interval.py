"""The interval of a schedule, in minutes."""

import re

DEFAULT_MINUTES = 2


def find_passed_interval(text: str) -> int | None:
    """Return the interval that a command passes to the run. It still counts if the user has rewritten the times."""
    match = re.search(r"--cron --every (\d+)", text)
    return int(match[1]) if match else None


def describe_interval(minutes: int | None) -> str:
    """Return words such as `every 5 minutes`."""
    special = {None: "on a custom schedule", 1: "every minute", 60: "every hour"}
    return special.get(minutes, f"every {minutes} minutes")
