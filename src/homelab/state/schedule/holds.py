"""Remembers since when scheduled runs have held back the work on each VM. The records are among the delays."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from homelab.model import Outcome, Status
from homelab.model.hold import HeldWork, Hold
from homelab.state.schedule import delays
from homelab.state.schedule.delays import Delay

FIRST = "held-since:"
LATEST = "held:"


def read(state_dir: Path, now: float) -> dict[str, Hold]:
    """Return the holds by VM name. A damaged one is left out."""
    known = delays.read(state_dir, now)
    holds = {}
    for name in (key.removeprefix(FIRST) for key in known if key.startswith(FIRST)):
        with suppress(KeyError, ValueError):
            first = known[FIRST + name]
            latest = known[LATEST + name]
            (reason,) = latest.problems
            holds[name] = Hold(HeldWork(first.kind), latest.kind, reason.why, reason.cure, first.since, latest.since)
    return holds


def update(state_dir: Path, now: float, holds: Mapping[str, Hold | None]) -> None:
    """Store these holds, and remove those that are None. Write only if anything differs. Raises Failed."""
    changes: dict[str, Delay | None] = {}
    for name, hold in holds.items():
        changes |= {FIRST + name: None, LATEST + name: None}
        if hold:
            changes[FIRST + name] = Delay(hold.since, hold.work.value)
            reason = Outcome(name, Status.SKIPPED, "", hold.why, hold.cure)
            changes[LATEST + name] = Delay(hold.seen_at, hold.sign, (reason,))
    delays.update(state_dir, now, changes)
