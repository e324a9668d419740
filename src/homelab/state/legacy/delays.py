"""Reads the holds and the stops that versions up to 1.16 kept in delays.json, and removes them from there.

A record in that file takes precedence over one in the new file, because an earlier version may have run in between.
It is removed only after the new file has been written, so an update that is killed loses nothing.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any

from homelab.model.announced_stop import AnnouncedStop
from homelab.model.hold import HeldWork, Hold
from homelab.state.files import DAMAGED, read_entries, write_json

FILE = "delays.json"
HOLD_BEGINNING = "held-since:"
HOLD_SIGHTING = "held:"
STOP = "stop:"


def read_holds(state_dir: Path) -> dict[str, Hold]:
    """Return the holds by VM name. A damaged one is left out.

    Each hold has two entries: one for its beginning, and one for the latest run that saw it.
    """
    entries = read_entries(state_dir / FILE)
    holds = {}
    for name, beginning in _select(entries, HOLD_BEGINNING).items():
        with suppress(*DAMAGED):
            sighting = entries[HOLD_SIGHTING + name]
            (reason,) = sighting["problems"]
            holds[name] = Hold(
                work=HeldWork(beginning["kind"]),
                sign=str(sighting["kind"]),
                why=str(reason["why"]),
                cure=str(reason["cure"]),
                since=float(beginning["since"]),
                seen_at=float(sighting["since"]),
            )
    return holds


def read_stops(state_dir: Path) -> dict[str, AnnouncedStop]:
    """Return the stops by VM name. A damaged one is left out."""
    stops = {}
    for name, fields in _select(read_entries(state_dir / FILE), STOP).items():
        with suppress(*DAMAGED):
            stops[name] = AnnouncedStop(since=float(fields["since"]), uuid=str(fields["kind"]))
    return stops


def remove_holds(state_dir: Path) -> None:
    """Remove all holds, and keep the other entries. Raises Failed."""
    _remove(state_dir, HOLD_BEGINNING, HOLD_SIGHTING)


def remove_stops(state_dir: Path) -> None:
    """Remove all stops, and keep the other entries. Raises Failed."""
    _remove(state_dir, STOP)


def _select(entries: dict[str, Any], prefix: str) -> dict[str, Any]:
    """Return the entries whose key has this prefix, by the rest of the key."""
    return {key.removeprefix(prefix): fields for key, fields in entries.items() if key.startswith(prefix)}


def _remove(state_dir: Path, *prefixes: str) -> None:
    entries = read_entries(state_dir / FILE)
    others = {key: fields for key, fields in entries.items() if not key.startswith(prefixes)}
    if len(others) < len(entries):
        write_json(state_dir / FILE, others)
