"""The journal entries about outages of VMs and their repairs, from which `status` shows the last one."""

from enum import Enum
from typing import Any, NamedTuple

from homelab.state.files import DAMAGED
from homelab.state.journal import DESTROYED, Journal, JournalEntry, find_unended_entry

OUTAGE = "outage"
OUTAGE_REPAIRED = "outage-repaired"
OUTAGE_ENDED = "outage-ended"


class Symptom(Enum):
    """How a VM failed. The values are stored and appear in the JSON."""

    DOWN = "down"
    HUNG = "hung"


class Remedy(Enum):
    """What a run has done about it. The values are stored and appear in the JSON."""

    NONE = "none"
    START = "start"
    RESTART = "restart"
    THAW = "thaw"
    REBUILD = "rebuild"


class Outage(NamedTuple):
    """A failure of a VM that nobody intended. Times are in Unix seconds."""

    vm: str
    symptom: Symptom
    since: float
    remedy: Remedy
    """The latest one that was applied."""
    noted_at: float
    """When a run last had news of it. For a repaired outage, that is when the VM was back."""


def record(journal: Journal, event: str, outage: Outage) -> None:
    """Record that the outage continues, was repaired, or has ended without a repair."""
    journal.note(event, **format_outage(outage))


def find_open_outage(journal: Journal, vm_name: str) -> Outage | None:
    return parse_outage(find_unended_entry(journal, OUTAGE, OUTAGE_REPAIRED, OUTAGE_ENDED, vm=vm_name))


def find_last_repair(journal: Journal) -> Outage | None:
    """Return the newest repair, unless the cluster has been destroyed since."""
    return parse_outage(find_unended_entry(journal, OUTAGE_REPAIRED, DESTROYED))


def format_outage(outage: Outage) -> dict[str, Any]:
    return {"vm": outage.vm, "symptom": outage.symptom.value, "since": outage.since, "remedy": outage.remedy.value}


def parse_outage(entry: JournalEntry) -> Outage | None:
    """Return the outage in an entry, or None if that is empty or damaged."""
    try:
        symptom = Symptom(entry["symptom"])
        return Outage(str(entry["vm"]), symptom, float(entry["since"]), Remedy(entry["remedy"]), float(entry["at"]))
    except DAMAGED:
        return None
