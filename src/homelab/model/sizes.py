"""Parses and formats sizes, as Proxmox writes them and for people."""

import re

from homelab.errors import Misunderstood
from homelab.model.proxmox import NOT_PROXMOX

UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def parse_size(text: str) -> int:
    """Parse a size such as `32G` into bytes."""
    match = re.fullmatch(r"([0-9]{1,18})(?:\.([0-9]{1,18}))?([KMGT]?)", text)
    if match is None:
        raise Misunderstood("cannot parse a disk size", f"{text[:80]!r} is not a size", NOT_PROXMOX)
    # Integers keep the result exact: 1.5G is computed as 15G divided by 10.
    fraction = match[2] or ""
    divisor: int = 10 ** len(fraction)
    return int(match[1] + fraction) * UNITS[match[3]] // divisor


def format_bytes(size_bytes: float, *, is_setting: bool = False) -> str:
    """Format a size for people, such as `16 GiB`. A setting is always in GiB, and exact enough to show any edit."""
    if is_setting:
        return f"{round(size_bytes / UNITS['G'], 3):g} GiB"
    # Use the largest unit that the size reaches, up to GiB. Zero is shown in GiB.
    unit = next((unit for unit in "GM" if abs(size_bytes) >= UNITS[unit] or not size_bytes), "K")
    return f"{round(size_bytes / UNITS[unit], 1):g} {unit}iB"


def format_disk_size(text: str) -> str:
    """Format a size in Proxmox's notation for people. The VM's notes have `?` for a size that was unknown."""
    try:
        return format_bytes(parse_size(text))
    except Misunderstood:
        return "unknown size"


def format_size(size_bytes: int) -> str:
    """Format bytes for Proxmox or `.env`, in the largest unit without a remainder, such as `32G`."""
    unit = next(unit for unit in reversed(UNITS) if size_bytes % UNITS[unit] == 0)
    return f"{size_bytes // UNITS[unit]}{unit}"
