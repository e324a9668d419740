"""Records that homelab may have stopped or disabled k3s for a join, so that no run takes that for a user's work."""

from homelab.state.journal import Journal, find_unended_entry

BEGUN = "k3s-stop-begun"
ENDED = "k3s-stop-ended"


def is_open(journal: Journal, uuid: str) -> bool:
    return bool(find_unended_entry(journal, BEGUN, ENDED, uuid=uuid))


def record_begin(journal: Journal, uuid: str) -> None:
    if not is_open(journal, uuid):
        journal.note(BEGUN, uuid=uuid)


def record_end(journal: Journal, uuid: str) -> None:
    if is_open(journal, uuid):
        journal.note(ENDED, uuid=uuid)
