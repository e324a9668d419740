"""Remembers what scheduled runs have reported, so that a warning is sent once and a problem daily.

The record has its own file, because the journal drops old entries.
"""

import os
from collections.abc import Container, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.model import DAILY_S, DAY_S
from homelab.model.notice import HEALTH_KINDS, Examined, Notice, Reminder
from homelab.state.files import UNREADABLE, read_json, short_hash, write_json
from homelab.state.journal import Journal
from homelab.state.legacy import reported as legacy

FILE_NAME = "reported.json"
CAUSE_MEMORY_S = 3 * DAY_S
"""How long a failure that continues keeps a cause that is not found. That of a daily rebuild must survive the gap."""


class Entry(NamedTuple):
    """A notice that has been reported."""

    kind: str
    subject: str
    label: str
    is_problem: bool
    level: int
    digest: str
    """Tells apart several notices of one kind and subject."""
    reported_at: float


def claim_daily_lock_report(state_dir: Path, now: float) -> bool:
    """Return whether to report that another run holds the lock, which is done once a day.

    When this returns True, it also updates the timestamp file beside the journal.
    """
    timestamp_file = state_dir / "told-of-lock"
    with suppress(OSError):
        if 0 <= now - timestamp_file.stat().st_mtime < DAILY_S:
            return False
    with suppress(OSError):
        timestamp_file.touch(mode=0o600)
        os.utime(timestamp_file, (now, now))
    return True


def select_unreported(
    state_dir: Path, journal: Journal, notices: Sequence[Notice], examined: Examined
) -> tuple[Notice, ...]:
    """Return the notices that are due, record them as reported, and forget the conditions that are over.

    Only scheduled runs call this. Raises Failed if the record cannot be written.
    """
    now = journal.now
    before, legacy_times = _read(state_dir / FILE_NAME, journal)
    matches, unmatched = _match(notices, before)
    failing = {(notice.kind, notice.label) for notice in notices if notice.is_problem}
    after = [entry for entry in unmatched if not _is_over(entry, examined, failing, now)]
    due = []
    for notice in dict.fromkeys(notices):
        entry = _with_last_report(matches[notice], before) if notice in matches else None
        if entry is None and (reported_at := legacy.find_time(legacy_times, notice.label, notice.text)):
            entry = _to_entry(notice, reported_at)
        is_known = entry is not None and (notice.is_problem, notice.level) <= (entry.is_problem, entry.level)
        is_known = is_known and not notice.is_always_new
        if entry is None or not is_known or (notice.is_problem and not 0 <= now - entry.reported_at < DAILY_S):
            # A run that only repeats a failure must not make the next attempt look like a greater repair.
            least_level = entry.level if entry and notice.kind not in HEALTH_KINDS else 0
            entry = _to_entry(notice, now)._replace(level=max(notice.level, least_level))
            due.append(Reminder(*notice) if is_known else notice)
        after.append(entry)
    unconverted = {label: times for label, times in legacy_times.items() if label not in examined.labels}
    if sorted(after) != sorted(before) or unconverted != legacy_times:
        _write(state_dir / FILE_NAME, after, unconverted)
    return tuple(due)


def _match(notices: Sequence[Notice], entries: Sequence[Entry]) -> tuple[dict[Notice, Entry], list[Entry]]:
    """Give each notice an entry of its kind and subject, unchanged notices first. Also return the entries left over."""
    matches: dict[Notice, Entry] = {}
    groups: dict[tuple[str, str], list[Entry]] = {}
    for entry in entries:
        groups.setdefault((entry.kind, entry.subject), []).append(entry)
    for must_be_unchanged in (True, False):
        for notice in notices:
            group = groups.get((notice.kind, notice.subject), [])
            fitting = [entry for entry in group if not must_be_unchanged or entry.digest == short_hash(notice.text)]
            if fitting and notice not in matches:
                matches[notice] = fitting[0]
                group.remove(fitting[0])
    return matches, [entry for group in groups.values() for entry in group]


def _with_last_report(entry: Entry, entries: Sequence[Entry]) -> Entry:
    """Return the entry with the time of the last report of its failure, so that all causes share one reminder."""
    if not entry.is_problem or entry.kind in HEALTH_KINDS:
        return entry
    causes = (one for one in entries if one.is_problem and (one.kind, one.label) == (entry.kind, entry.label))
    return entry._replace(reported_at=max(cause.reported_at for cause in causes))


def _is_over(entry: Entry, examined: Examined, failing: Container[tuple[str, str]], now: float) -> bool:
    """Return whether to forget a condition that was not found. `failing` has the kind and label of each problem.

    A health finding stays for a day, so that it cannot flap. A cause of a failure that continues stays longer.
    """
    age_s = now - entry.reported_at
    if kind := HEALTH_KINDS.get(entry.kind):
        is_old = not 0 <= age_s <= DAY_S
        return is_old and kind in examined.health.checked and entry.label not in examined.health.unseen
    if (entry.kind, entry.label) in failing:
        return not 0 <= age_s <= CAUSE_MEMORY_S
    return entry.label in examined.labels


def _to_entry(notice: Notice, at: float) -> Entry:
    return Entry(
        notice.kind, notice.subject, notice.label, notice.is_problem, notice.level, short_hash(notice.text), at
    )


def _read(path: Path, journal: Journal) -> tuple[list[Entry], legacy.ReportTimes]:
    """Return the entries, and what an earlier version has reported. A damaged file counts as missing."""
    try:
        document = read_json(path)
        entries = [
            Entry(
                kind=str(row["kind"]),
                subject=str(row["subject"]),
                label=str(row["label"]),
                is_problem=bool(row["is_problem"]),
                level=int(row["level"]),
                digest=str(row["digest"]),
                reported_at=float(row["reported_at"]),
            )
            for row in document["notices"]
        ]
        return entries, legacy.parse_times(document["legacy"])
    except UNREADABLE:
        in_journal = journal.latest((legacy.EVENT,)) or {}
        return [], legacy.parse_times(in_journal.get("standing"))


def _write(path: Path, entries: Sequence[Entry], legacy_times: legacy.ReportTimes) -> None:
    rows = [
        {
            "kind": entry.kind,
            "subject": entry.subject,
            "label": entry.label,
            "is_problem": entry.is_problem,
            "level": entry.level,
            "digest": entry.digest,
            "reported_at": entry.reported_at,
        }
        for entry in entries
    ]
    write_json(path, {"notices": rows, "legacy": legacy_times})
