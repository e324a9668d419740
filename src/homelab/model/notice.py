"""What a scheduled run may have to report, in the form in which it is remembered."""

from collections.abc import Collection
from typing import NamedTuple

from homelab.model.health import Health, HealthKind

HEALTH_KINDS = {kind.value: kind for kind in HealthKind}
PLAIN_WARNING = "warning"
"""The kind of all warnings that consist only of a text."""


class Notice(NamedTuple):
    """A lasting condition that --cron reports once, or daily if it is a problem."""

    kind: str
    subject: str
    text: str
    is_problem: bool = True
    level: int = 0
    """It is reported again when this rises."""
    label: str = ""
    """The VM that a run must have examined to know that the condition is over, or empty for the whole cluster."""


class Examined(NamedTuple):
    """What a run has looked at. Only there does a missing notice mean that its condition is over."""

    labels: Collection[str] = ()
    health: Health = Health()
