"""Kubernetes taints, written as kubectl takes them: `key=value:effect` or `key:effect`."""

import re
from collections.abc import Iterable

SYSTEM_TAINT = re.compile(r"node\.(?:cloudprovider\.)?(?:kubernetes|cilium)\.io/")
"""Matches the taints that Kubernetes and Cilium add and remove themselves."""


def find_counterpart(taint: str, others: Iterable[str]) -> str:
    """Return the one of `others` with the same key and effect, or "". A Node cannot have both."""
    return next((other for other in others if _without_value(other) == _without_value(taint)), "")


def repel_pods(taints: Iterable[str]) -> bool:
    """Return whether these taints keep ordinary pods off a node for good."""
    return any(not taint.endswith(":PreferNoSchedule") and not SYSTEM_TAINT.match(taint) for taint in taints)


def _without_value(taint: str) -> str:
    return re.sub(r"=[^:]*", "", taint)
