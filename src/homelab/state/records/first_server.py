"""Records that the first server may need another one to join, so that a killed run cannot leave it without."""

from homelab.state.journal import Journal, find_unended_entry

DUE = "first-server-check-due"
ENDED = "first-server-check-ended"


def is_check_due(journal: Journal) -> bool:
    return bool(find_unended_entry(journal, DUE, ENDED))


def record_check_due(journal: Journal) -> None:
    if not is_check_due(journal):
        journal.note(DUE)


def record_checked(journal: Journal) -> None:
    journal.note(ENDED)
