"""Remembers which VMs `stop` has taken down, and when."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from homelab.model.announced_stop import AnnouncedStop
from homelab.state.files import DAMAGED, read_entries, write_json
from homelab.state.legacy import delays as legacy

FILE = "stops.json"


def read(state_dir: Path, now: float) -> dict[str, AnnouncedStop]:
    """Return the stops by VM name. Those that are damaged or from the future are left out."""
    stops = {}
    for name, fields in read_entries(state_dir / FILE).items():
        with suppress(*DAMAGED):
            stops[name] = AnnouncedStop(since=float(fields["since"]), uuid=str(fields["uuid"]))
    stops |= legacy.read_stops(state_dir)
    return {name: stop for name, stop in stops.items() if stop.since <= now}


def update(state_dir: Path, now: float, changes: Mapping[str, AnnouncedStop | None]) -> None:
    """Store these stops, and remove those that are None. Write only if anything differs. Raises Failed."""
    before = read(state_dir, now)
    after = {name: stop for name, stop in {**before, **changes}.items() if stop}
    if after != before:
        write_json(state_dir / FILE, {name: {"since": stop.since, "uuid": stop.uuid} for name, stop in after.items()})
        legacy.remove_stops(state_dir)
