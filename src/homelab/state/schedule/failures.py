"""Remembers since when, and how often, the runs of a frequent schedule have found each failure."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from homelab.model.failure_history import FailureHistory
from homelab.state.files import DAMAGED, read_entries, write_json

FILE = "failures.json"


def read(state_dir: Path, now: float) -> dict[str, FailureHistory]:
    """Return the histories by subject. Those that are damaged or from the future are left out."""
    histories = {}
    for subject, fields in read_entries(state_dir / FILE).items():
        with suppress(*DAMAGED):
            began_at = tuple(map(float, fields["began_at"]))
            if began_at and all(time <= now for time in began_at):
                histories[subject] = FailureHistory(
                    began_at,
                    bool(fields["is_failing"]),
                    bool(fields["is_reported"]),
                    float(fields.get("flapping_reported_at", 0)),  # earlier versions did not store it
                )
    return histories


def update(state_dir: Path, now: float, changes: Mapping[str, FailureHistory]) -> None:
    """Store these histories, and remove the empty ones. Write only if anything differs. Raises Failed."""
    before = read(state_dir, now)
    after = {subject: history for subject, history in {**before, **changes}.items() if history.began_at}
    if after != before:
        write_json(state_dir / FILE, {subject: _to_json(history) for subject, history in after.items()})


def _to_json(history: FailureHistory) -> dict[str, object]:
    return {
        "began_at": history.began_at,
        "is_failing": history.is_failing,
        "is_reported": history.is_reported,
        "flapping_reported_at": history.flapping_reported_at,
    }
