"""Decides which of homelab's archives of one VM are kept. Pure."""

from collections.abc import Sequence
from datetime import UTC, datetime

from homelab.model import VolumeRow

KEPT_NEWEST = 3
KEPT_WEEKS = 2
KEPT_MONTHS = 2
ISO_WEEK = "%G-%V"
MONTH = "%Y-%m"


def list_expired(archives: Sequence[VolumeRow]) -> list[VolumeRow]:
    """Return those of the archives, which come newest first, that no rule keeps.

    Only weeks and months with an archive count, so a pause of the backups expires nothing.
    """
    kept = {
        *archives[:KEPT_NEWEST],
        *_list_oldest_of_each(archives, ISO_WEEK)[:KEPT_WEEKS],
        *_list_oldest_of_each(archives, MONTH)[:KEPT_MONTHS],
    }
    return [row for row in archives if row not in kept and not row.is_protected]


def list_expendable(archives: Sequence[VolumeRow]) -> list[VolumeRow]:
    """Return the archives that may make room for a new one: first the expired, then the oldest. Never the newest."""
    expired = list_expired(archives)
    others = [row for row in archives[1:] if row not in expired and not row.is_protected]
    return [*reversed(expired), *reversed(others)]


def select_to_free(candidates: Sequence[VolumeRow], needed_bytes: int) -> list[VolumeRow]:
    """Return the first of the candidates, as many as it takes to free this much, or else all of them."""
    selected = []
    for row in candidates:
        if needed_bytes <= 0:
            break
        selected.append(row)
        needed_bytes -= row.size_bytes
    return selected


def _list_oldest_of_each(archives: Sequence[VolumeRow], period_format: str) -> list[VolumeRow]:
    """Return the oldest archive of each period, beginning with the latest period."""
    oldest = {}
    for row in archives:
        period = datetime.fromtimestamp(row.changed_at or 0, UTC).strftime(period_format)
        oldest[period] = row
    return list(oldest.values())
