"""Selects the entries that a large journal keeps. It knows no kind of entry except those of a write.

Readers ask for the newest entry that matches. An entry that a later one repeats is never that answer, so it can be
dropped. Any other old entry may still matter, and is dropped only together with all entries before it. Otherwise,
dropping the end of some work while keeping its beginning would make that work look unfinished again.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from homelab.model import DAY_S

WRITE_EVENTS = ("intended", "sent", "ended")
RETENTION_S = 30 * DAY_S
"""Every entry is kept for this long, even a repeated one."""
MAX_OLD_BYTES = 1 << 19
"""The room for older entries, which is enough for about ten years of heavy use."""
MIN_KEPT_S = 365 * DAY_S
"""No entry is dropped for lack of room before this age, so that a flood of one kind cannot displace the others."""


def compact(entries: Sequence[Mapping[str, Any]], now: float) -> list[Mapping[str, Any]]:
    """Return the entries without the old ones that are repeated later, belong to an ended write, or have no room."""
    since = now - RETENTION_S
    ended_writes = {entry["number"] for entry in entries if entry["event"] == "ended" and entry["at"] <= since}

    later_contents: set[str] = set()
    old_bytes = 0
    kept = []
    for entry in reversed(entries):  # newest first
        content = json.dumps({**entry, "at": 0}, sort_keys=True)  # a repetition differs only in its time
        if entry["at"] <= since:
            if content in later_contents or (entry["event"] in WRITE_EVENTS and entry["number"] in ended_writes):
                continue
            old_bytes += len(json.dumps(entry))
            if old_bytes > MAX_OLD_BYTES and entry["at"] < now - MIN_KEPT_S:
                break  # this drops all earlier entries too
        later_contents.add(content)
        kept.append(entry)
    return kept[::-1]
