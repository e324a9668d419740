"""Compares OpenSSH public keys, as lines of the form `[options] type base64 [comment]`."""

import re
from collections.abc import Iterable

KEY = re.compile(r"(?:^|\s)(?:ssh|ecdsa|sk)-\S+\s+(?P<data>[A-Za-z0-9+/=]+)(?:\s+(?P<comment>.*))?$")


def get_data(line: str) -> str:
    """Return the base64 data, which identifies a key whatever its options and comment are, or "" if there is none."""
    match = KEY.search(line.strip())
    return match["data"] if match and not line.lstrip().startswith("#") else ""


def select_missing(keys: Iterable[str], present: Iterable[str]) -> list[str]:
    """Return one line for each of the keys that is not among the `present` lines."""
    seen = {"", *map(get_data, present)}
    missing = []
    for line in keys:
        if get_data(line) not in seen:
            seen.add(get_data(line))
            missing.append(line.strip())
    return missing
