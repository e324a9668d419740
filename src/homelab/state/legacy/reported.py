"""Reads what earlier versions have reported. They kept a hash of each message in the journal."""

import hashlib
import re
from collections.abc import Mapping

EVENT = "told"
DURATION = re.compile(r"\b\d+[dhms](?: \d+[hms])?\b")
NO_ANSWER = re.compile(
    r"no answer within # s|no route to host|host is down|connection timed out|network is unreachable"
    r"|name not known|the name server does not answer"
)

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
    text = text.partition("; its log ends with: ")[0].partition("; last seen: ")[0]
    text = NO_ANSWER.sub("no answer", re.sub(r"\d+(?:\.\d+)?", "#", DURATION.sub("0 s", text)))
    for owner in (node, ""):
        key = hashlib.sha256(f"{owner}\n{text}".encode()).hexdigest()[:16]
        if key in times.get(owner, {}):
            return times[owner][key]
    return None
