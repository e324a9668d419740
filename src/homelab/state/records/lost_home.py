"""Records that the whole home is being restored from its off-site copy, so that `recover` alone can finish that."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.state.journal import Journal, find_unended_entry

BEGUN = "home-restoring"
ENDED = "home-restored"


class LostHome(NamedTuple):
    is_rehearsal: bool
    """The old home may still run, so the new one must not take the repository over."""
    decrypted_file: str = ""
    """A backup of the cluster's state that is in the clear only for this recovery."""


def record(journal: Journal, home: LostHome) -> None:
    journal.note(BEGUN, rehearsal=home.is_rehearsal, file=home.decrypted_file)


def find_unfinished(journal: Journal) -> LostHome | None:
    entry = find_unended_entry(journal, BEGUN, ENDED)
    return LostHome(entry["rehearsal"], entry["file"]) if entry else None


def end(journal: Journal) -> None:
    """Delete the decrypted file, and record the end. Without an unfinished restore, do nothing."""
    if home := find_unfinished(journal):
        if home.decrypted_file:
            with suppress(OSError):
                Path(home.decrypted_file).unlink()
        journal.note(ENDED)
