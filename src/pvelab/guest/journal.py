"""The system journal of a guest, kept on its disk, and `journalctl`."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from pvelab.network.machines import UsageError, read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

_KEPT_ENTRIES = 5000
_MICROSECOND = 1e-6
"""The resolution of journald's timestamps."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One line of the journal."""

    time_s: float
    unit: str
    identifier: str
    text: str


@dataclass(slots=True)
class Journal:
    """The newest entries, over all boots of the disk."""

    now: Callable[[], float]
    entries: deque[Entry] = field(default_factory=lambda: deque(maxlen=_KEPT_ENTRIES))

    def copy(self) -> Journal:
        """Return an independent copy."""
        return Journal(self.now, self.entries.copy())

    def write(self, unit: str, identifier: str, text: str) -> None:
        """Append a line."""
        self.entries.append(Entry(self.now(), unit, identifier, text))


async def journalctl(guest: GuestMachine, process: Process) -> int:
    """journalctl [-u UNIT] [-n LINES] [--since @UNIX_TIME] [--grep PATTERN] [-o cat|short|short-unix] [--reverse]"""
    options, _ = read_options(process, "u:n:o:", ["grep=", "no-pager", "reverse", "since="])
    since, lines = options.get("--since", "@0"), options.get("-n", str(_KEPT_ENTRIES))
    if not re.fullmatch(r"@\d+(\.\d+)?", since) or not lines.isdigit():
        raise UsageError("only a number after -n and @UNIX_TIME after --since are known here")
    units = {unit if "." in unit else f"{unit}.service" for unit in options.get("-u", "").split()}
    entries = [
        one
        for one in guest.journal.entries
        if one.time_s + _MICROSECOND >= float(since[1:]) and (not units or one.unit in units)
    ]
    entries = [one for one in entries if re.search(options.get("--grep", ""), one.text)]
    if not entries:
        process.print("-- No entries --")
    latest = entries[max(0, len(entries) - int(lines)) :]
    for entry in reversed(latest) if "--reverse" in options else latest:
        date = f"{datetime.fromtimestamp(entry.time_s, UTC):%b %d %H:%M:%S}"
        when = f"{entry.time_s:.6f}" if options.get("-o") == "short-unix" else date
        head = "" if options.get("-o") == "cat" else f"{when} {guest.hostname} {entry.identifier}: "
        process.print(head + entry.text)
    return int("--grep" in options and not entries)
