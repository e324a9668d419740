"""Records the backup that `upgrade` took in the journal, so that a resumed upgrade does not replace it."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from homelab.state.journal import UPGRADED, UPGRADING, Journal, find_unended_entry


class UpgradeRecord(NamedTuple):
    """An upgrade that was started on this machine."""

    backup: Path
    goal: str
    releases: Mapping[str, str]
    """The k3s release of each node when the backup was taken."""
    is_finished: bool


def record_upgrade_start(journal: Journal, backup: Path, goal: str, releases: Mapping[str, str]) -> None:
    journal.note(UPGRADING, file=str(backup), goal=goal, releases=dict(releases), has_steps=True)


def record_upgrade_end(journal: Journal) -> None:
    """Record that the last upgrade is complete or was rolled back."""
    if find_unended_entry(journal, UPGRADING, UPGRADED):
        journal.note(UPGRADED)


def find_last_upgrade(journal: Journal) -> UpgradeRecord | None:
    entry = journal.latest((UPGRADING,))
    if entry is None:
        return None
    is_finished = not find_unended_entry(journal, UPGRADING, UPGRADED)
    return UpgradeRecord(Path(entry["file"]), entry["goal"], entry["releases"], is_finished)


def find_upgrade_without_steps(journal: Journal) -> UpgradeRecord | None:
    """Return an unfinished upgrade by version 1.8.1 or earlier, which did not record the node that it was changing."""
    entry = find_unended_entry(journal, UPGRADING, UPGRADED)
    return find_last_upgrade(journal) if entry and "has_steps" not in entry else None
