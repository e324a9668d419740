"""Records that `restore-volume` is replacing a volume's directory, until the volume's pods have been restarted."""

from typing import NamedTuple

from homelab.model import DAY_S
from homelab.state.journal import Journal

STARTED = "volume-swap-started"
ENDED = "volume-swap-ended"
REMINDER_S = 30 * DAY_S
"""The swap of a claim that has been deleted since can never be finished."""


class Swap(NamedTuple):
    """A claim as NAMESPACE/NAME, and the volume ID of the backup that its files come from."""

    claim: str
    backup: str


def record_start(journal: Journal, swap: Swap) -> None:
    journal.note(STARTED, claim=swap.claim, backup=swap.backup)


def record_end(journal: Journal, claim: str) -> None:
    journal.note(ENDED, claim=claim)


def list_unfinished(journal: Journal) -> list[Swap]:
    """Return the recent swaps that have not ended, newest first."""
    swaps = []
    seen: set[object] = set()
    while entry := journal.latest((STARTED, ENDED), lambda entry: entry.get("claim") not in seen):
        seen.add(entry.get("claim"))
        if entry["event"] == STARTED and journal.now - entry["at"] < REMINDER_S:
            swaps.append(Swap(str(entry.get("claim")), str(entry.get("backup"))))
    return swaps
