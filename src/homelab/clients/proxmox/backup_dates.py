"""Gives backups the times by which they can be put in order. Pure."""

from collections.abc import Collection

from homelab.clients.proxmox.nightly_unit import parse_archive_name
from homelab.model import DAY_S, VolumeRow

MAX_AHEAD_S = 7 * DAY_S
"""A backup that is dated further into the future was made under a wrong clock."""


def correct(row: VolumeRow, now: float) -> VolumeRow:
    """Return a listed backup with the best time that is known of it.

    Proxmox dates homelab's archives by their files, so a copy of an old one would look new. The time in the name is
    the better one, unless it cannot be true.
    """
    latest = now + MAX_AHEAD_S
    name = parse_archive_name(row.volume)
    if name and name.saved_at <= latest:
        return row._replace(changed_at=name.saved_at)
    return row._replace(is_misdated=(row.changed_at or 0) > latest)


def demote_misdated(rows: Collection[VolumeRow]) -> list[VolumeRow]:
    """Date each backup from the future just before the others of its VM, or it would be the newest for ever."""
    oldest: dict[int | None, int] = {}
    for row in rows:
        if row.changed_at and not row.is_misdated:
            oldest[row.vmid] = min(row.changed_at, oldest.get(row.vmid, row.changed_at))
    return [
        row._replace(changed_at=oldest[row.vmid] - 1) if row.is_misdated and row.vmid in oldest else row for row in rows
    ]
