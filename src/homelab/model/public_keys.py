"""Compares OpenSSH public keys, as lines of the form `[options] type base64 [comment]`."""

import re
from collections.abc import Iterable
from urllib.parse import quote, unquote

from homelab.model.proxmox import VmConfig
from homelab.model.settings import SCHEDULE_NAME_PATTERN

KEY = re.compile(r"(?:^|\s)(?:ssh|ecdsa|sk)-\S+\s+(?P<data>[A-Za-z0-9+/=]+)(?:\s|$)")
ADDED_MARK = " (added by homelab)"
"""Tells people, and guest/files/scan_os_disk.py, that a line in a VM is not the user's own edit."""
MAX_COMMENT_CHARS = 40
ID_CHARS = 20


def get_data(line: str) -> str:
    """Return the base64 data, which identifies a key whatever its options and comment are, or "" if there is none."""
    match = KEY.search(line.strip())
    return match["data"] if match and not line.lstrip().startswith("#") else ""


def get_id(line: str) -> str:
    """Return the end of the key's base64 data, which is enough to tell it from a VM's other keys."""
    return get_data(line)[-ID_CHARS:]


def select_missing(keys: Iterable[str], present: Iterable[str]) -> list[str]:
    """Return one line for each of the keys that is not among the `present` lines."""
    seen = {"", *map(get_data, present)}  # "" skips the lines that have no key
    missing = []
    for line in keys:
        if get_data(line) not in seen:
            seen.add(get_data(line))
            missing.append(line.strip())
    return missing


def is_of_schedule(line: str) -> bool:
    """Check whether the key belongs to a schedule that `schedule --on` has installed, from any computer."""
    return re.search(SCHEDULE_NAME_PATTERN, line) is not None


def mark_as_added(line: str) -> str:
    return line.removesuffix(ADDED_MARK) + ADDED_MARK


def describe(line: str) -> str:
    """Return the end of a key's line, such as `...Xy12ab34 anna@laptop`, by which people find it in their file."""
    data = get_data(line)
    comment = line.removesuffix(ADDED_MARK).partition(data)[2].strip()
    printable = "".join(filter(str.isprintable, comment))
    return f"...{data[-8:]} {printable[:MAX_COMMENT_CHARS]}".rstrip()


def list_in_vm(config: VmConfig) -> list[str]:
    """Return the lines of the VM's `sshkeys`, which cloud-init adds to authorized_keys."""
    return unquote(config.values.get("sshkeys", "")).strip().splitlines()


def encode(keys: Iterable[str]) -> str:
    """Return the keys as a value for `sshkeys`."""
    return quote("\n".join(map(make_yaml_safe, keys)) + "\n", safe="")


def make_yaml_safe(line: str) -> str:
    """Return the line without what would make cloud-init drop every key, as Proxmox copies it into YAML unquoted.

    That is any tab or control character, and a colon that ends a word of the comment.
    """
    line = "".join(character if character.isprintable() else " " for character in line)
    start, data, comment = line.partition(get_data(line) or " ")
    return start + data + re.sub(r":+(?= |$)", "", comment)
