"""A VM that `stop` has taken down, so that its host can be off without an alert."""

from typing import NamedTuple


class AnnouncedStop(NamedTuple):
    """The stop of one VM."""

    since: float
    uuid: str
    """The VM's system UUID, or empty if it is unknown."""
