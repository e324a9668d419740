"""Reads what earlier versions have reported. They kept a hash of each message in the journal."""

from collections.abc import Mapping

from homelab.model.notice import identify_cause

EVENT = "told"

ReportTimes = dict[str, dict[str, float]]
"""When each message was last reported, by node and by its hash."""


def parse_times(recorded: object) -> ReportTimes:
    """Return the stored times, without the values that cannot be parsed."""
    if not isinstance(recorded, Mapping):
        return {}
    return {
        str(node): {str(key): float(at) for key, at in times.items() if isinstance(at, int | float)}
        for node, times in recorded.items()
        if isinstance(times, Mapping)
    }


def find_time(times: ReportTimes, node: str, text: str) -> float | None:
    """Return when this message was reported, about this node or about the whole cluster, or None if it was not."""
    for owner in (node, ""):
        key = identify_cause(owner, text)
        if key in times.get(owner, {}):
            return times[owner][key]
    return None
