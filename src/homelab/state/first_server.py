"""Records that the first server may need another one to join, so that a killed run cannot leave it without."""

from homelab.state.journal import Journal

DUE = "first-server-check-due"
ENDED = "first-server-check-ended"


def is_check_due(journal: Journal) -> bool:
    entry = journal.latest((DUE, ENDED))
    return entry is not None and entry["event"] == DUE


def record_check_due(journal: Journal) -> None:
    if not is_check_due(journal):
        journal.note(DUE)


def record_checked(journal: Journal) -> None:
    journal.note(ENDED)
