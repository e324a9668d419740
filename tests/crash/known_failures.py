"""The crash points and faults after which the next run does not succeed yet, each with its reason."""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

LIST = Path(__file__).with_name("known_failures.txt")
BETWEEN = " :: "


@dataclass(frozen=True, slots=True)
class KnownFailure:
    """The reason for skipping the cases whose names match `pattern`."""

    pattern: str
    reason: str


def known_failures(path: Path = LIST) -> list[KnownFailure]:
    """Parse the list, ignoring blank lines and comments."""
    lines = [line.strip() for line in path.read_text(encoding="utf-8").splitlines()]
    return [KnownFailure(*line.split(BETWEEN, 1)) for line in lines if line and not line.startswith("#")]


def reason_for(name: str, known: list[KnownFailure]) -> str:
    """Return why a case is skipped, or an empty string."""
    return next((one.reason for one in known if fnmatchcase(name, one.pattern)), "")
