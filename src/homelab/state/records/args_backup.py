"""Records the backup that was taken before a change of k3s options, so that a resumed change does not replace it."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.state.journal import Journal

EVENT = "k3s-args-backup"


class ArgsBackup(NamedTuple):
    """A backup, and the nodes that had yet to be changed when it was taken."""

    path: Path
    nodes: frozenset[str]


def record(journal: Journal, goal: Sequence[str], path: Path, nodes: Collection[str]) -> None:
    """Record the backup. `goal` identifies the change, and `nodes` names the VMs that it has yet to reach."""
    journal.note(EVENT, goal=list(goal), file=str(path), nodes=sorted(nodes), is_open=True)


def close(journal: Journal) -> None:
    """Record that the change is complete, so that no later change reuses its backup."""
    journal.note(EVENT, goal=[], file="", nodes=[])


def list_open_nodes(journal: Journal) -> frozenset[str]:
    """Return the nodes of a change that is still open.

    Versions up to 1.8.1 never closed a change, so their entries, which lack `is_open`, are ignored.
    """
    entry = journal.latest((EVENT,))
    return frozenset(entry["nodes"] if entry and entry.get("is_open") else ())


def find(journal: Journal, goal: Sequence[str]) -> ArgsBackup | None:
    """Return the latest backup if it was taken for an unfinished change with this goal."""
    entry = journal.latest((EVENT,))
    if entry is None or entry["goal"] != list(goal):
        return None
    return ArgsBackup(Path(entry["file"]), frozenset(entry["nodes"]))
