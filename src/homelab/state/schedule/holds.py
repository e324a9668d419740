"""Remembers since when scheduled runs have held back the work on each VM."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from homelab.model.hold import HeldWork, Hold
from homelab.state.files import DAMAGED, read_entries, write_json
from homelab.state.legacy import delays as legacy

FILE = "holds.json"


def read(state_dir: Path, now: float) -> dict[str, Hold]:
    """Return the holds by VM name. Those that are damaged or from the future are left out."""
    holds = {}
    for name, fields in read_entries(state_dir / FILE).items():
        with suppress(*DAMAGED):
            holds[name] = _from_json(fields)
    holds |= legacy.read_holds(state_dir)
    return {name: hold for name, hold in holds.items() if hold.since <= now and hold.seen_at <= now}


def update(state_dir: Path, now: float, changes: Mapping[str, Hold | None]) -> None:
    """Store these holds, and remove those that are None. Write only if anything differs. Raises Failed."""
    before = read(state_dir, now)
    after = {name: hold for name, hold in {**before, **changes}.items() if hold}
    if after != before:
        write_json(state_dir / FILE, {name: _to_json(hold) for name, hold in after.items()})
        legacy.remove_holds(state_dir)


def _to_json(hold: Hold) -> dict[str, object]:
    return {
        "work": hold.work.value,
        "sign": hold.sign,
        "why": hold.why,
        "cure": hold.cure,
        "since": hold.since,
        "seen_at": hold.seen_at,
    }


def _from_json(fields: Any) -> Hold:
    return Hold(
        work=HeldWork(fields["work"]),
        sign=str(fields["sign"]),
        why=str(fields["why"]),
        cure=str(fields["cure"]),
        since=float(fields["since"]),
        seen_at=float(fields["seen_at"]),
    )
