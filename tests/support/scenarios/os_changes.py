"""Helpers for scenarios with changes on the OS disk."""

from __future__ import annotations

import re


def not_kept(output: str) -> str:
    """Return what the result of a rebuild says is only on the old disk."""
    if recent := re.search(r"changes (to its OS.*?) are only on the old disk", output):
        return f"any change {recent[1]}"
    found = re.search(
        r"were not kept and exist only on its old OS disk \S+ (.*?)(?: To (?:fetch|boot|read) | pve3 |$)", output
    )
    return found[1] if found else ""
