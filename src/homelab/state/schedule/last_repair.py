"""This computer's copy of the last repair by a schedule on another machine, for when that machine is gone."""

from contextlib import suppress
from pathlib import Path

from homelab.errors import Failed
from homelab.state.files import read_entries, write_json
from homelab.state.journal import DESTROYED, Journal
from homelab.state.records import repairs
from homelab.state.records.repairs import Outage

FILE = "last-repair.json"


def keep(state_dir: Path, repair: Outage | None) -> None:
    """Store the repair, if there is one. A failure is ignored, because the record is only informational."""
    if repair and state_dir.is_dir():
        with suppress(Failed):
            write_json(state_dir / FILE, {**repairs.format_outage(repair), "at": repair.noted_at})


def read_newest(state_dir: Path, journal: Journal) -> Outage | None:
    """Return the newest repair by either machine, unless the cluster has been destroyed since."""
    copy = repairs.parse_outage(read_entries(state_dir / FILE))
    destruction = journal.latest((DESTROYED,))
    if copy and destruction and destruction["at"] > copy.noted_at:
        copy = None
    return choose_newest(copy, repairs.find_last_repair(journal))


def choose_newest(*candidates: Outage | None) -> Outage | None:
    return max(filter(None, candidates), key=lambda repair: repair.noted_at, default=None)
