"""Records the schedule's looks at the off-site copy, its key for encrypted backups, and the former repositories."""

from itertools import takewhile
from typing import NamedTuple

from homelab.state.journal import Journal
from homelab.state.records import volume_backups

LOOKED = "offsite-looked"
KEY_SEEN = "offsite-key"
KEY_USED = "offsite-key-used"
LEAVING = "offsite-leaving"
LOOK_EVERY_S = 2 * 3600


class Obstacle(NamedTuple):
    """Why the schedule could not even start an upload, and since when."""

    why: str
    since: float


def is_look_due(journal: Journal, address: str) -> bool:
    """Return whether two hours have passed, or a nightly backup has ended."""
    look = journal.find_recent(LOOKED, LOOK_EVERY_S, address=address)
    backup = journal.latest((volume_backups.ENDED,))
    return look is None or (backup is not None and look["at"] < backup["at"] <= journal.now)


def record_look(journal: Journal, address: str, failure: str = "") -> None:
    earlier = find_obstacle(journal, address)
    since = earlier.since if earlier else journal.now
    journal.note(LOOKED, address=address, why=failure, since=since if failure else 0)


def find_obstacle(journal: Journal, address: str) -> Obstacle | None:
    entry = journal.latest((LOOKED,), address=address)
    return Obstacle(entry["why"], entry["since"]) if entry and entry["why"] else None


def record_key(journal: Journal, address: str, key: str) -> None:
    if find_key(journal, address) != key:
        journal.note(KEY_SEEN, address=address, key=key)


def find_key(journal: Journal, address: str | None) -> str:
    """Return the public key whose private half only that repository has, or ""."""
    return str((journal.latest((KEY_SEEN,), address=address) or {}).get("key", ""))


def record_key_use(journal: Journal, file_name: str, key: str) -> None:
    journal.note(KEY_USED, file=file_name, key=key)


def find_used_key(journal: Journal, file_name: str) -> str:
    """Return the repository's key for which this backup of the state was encrypted too, or ""."""
    return str((journal.latest((KEY_USED,), file=file_name) or {}).get("key", ""))


def record_leaving(journal: Journal, address: str) -> None:
    """Keep an address that `.env` is about to lose while hosts have its secrets."""
    journal.note(LEAVING, address=address)


def record_all_left(journal: Journal) -> None:
    if list_leaving(journal):
        journal.note(LEAVING, address="")


def list_leaving(journal: Journal) -> list[str]:
    """Return the former addresses whose secrets the hosts may still have, newest first."""
    return list(takewhile(bool, (entry["address"] for entry in reversed(journal.select((LEAVING,))))))
