"""Reports a lasting problem once, then once a day until it is over."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from homelab.model import DAILY_S, Notice
from homelab.state.journal import Journal

REPORTED = "told"
LOG = "; its log ends with: "
LAST_SEEN = "; last seen: "
"""What follows differs from run to run."""
NO_ANSWER = re.compile(
    r"no answer within # s|no route to host|host is down|connection timed out|network is unreachable"
    r"|name not known|the name server does not answer"
)
"""What is said of a machine that is off also changes by itself."""

ReportTimes = dict[str, dict[str, float]]
"""When each lasting notice was last reported, by node and by `_key` of the notice."""


def is_lock_due(folder: Path, now: float) -> bool:
    """Is it to be reported that another run holds the journal? Once a day, by the time of a file beside it."""
    stamp = folder / "told-of-lock"
    with suppress(OSError):
        if 0 <= now - stamp.stat().st_mtime < DAILY_S:
            return False
    with suppress(OSError):
        stamp.touch(mode=0o600)
        os.utime(stamp, (now, now))
    return True


def unreported(
    journal: Journal, notices: Sequence[Notice], examined: Collection[str], *, is_told: bool
) -> tuple[Notice, ...]:
    """The notices that are due to be reported. With `is_told`, they are noted in the journal as reported now.

    `examined` are the nodes whose `notices` are complete: their other notices are over and are forgotten.
    Raises HomelabError if the journal cannot be written.
    """
    before = _report_times(journal)
    due = tuple(notice for notice in notices if _is_due(notice, before, journal.now))
    after: ReportTimes = {node: dict(times) for node, times in before.items() if node not in examined}
    for notice in notices:
        reported_at = before.get(notice.node, {}).get(_key(notice))
        if notice in due and is_told:
            reported_at = journal.now
        if reported_at is not None:
            after.setdefault(notice.node, {})[_key(notice)] = reported_at
    if after != before:
        journal.note(REPORTED, standing=after)
    return due


def _is_due(notice: Notice, times: ReportTimes, now: float) -> bool:
    reported_at = times.get(notice.node, {}).get(_key(notice))
    return reported_at is None or (notice.is_trouble and not 0 <= now - reported_at < DAILY_S)


def _key(notice: Notice) -> str:
    """Identifies a notice. Numbers in its text (times, counts, sizes) are ignored, since they change."""
    lasting = notice.text.partition(LOG)[0].partition(LAST_SEEN)[0]
    text = NO_ANSWER.sub("no answer", re.sub(r"\d+(?:\.\d+)?", "#", lasting))
    return hashlib.sha256(f"{notice.node}\n{text}".encode()).hexdigest()[:16]


def _report_times(journal: Journal) -> ReportTimes:
    """From the latest entry in the journal; values that cannot be parsed are skipped."""
    entry = journal.latest((REPORTED,))
    noted = entry.get("standing") if entry else None
    if not isinstance(noted, Mapping):
        return {}
    return {
        str(node): {str(key): float(at) for key, at in times.items() if isinstance(at, int | float)}
        for node, times in noted.items()
        if isinstance(times, Mapping)
    }
