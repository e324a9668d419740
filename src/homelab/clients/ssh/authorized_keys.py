"""Adds and removes keys in a user's authorized_keys on another machine, and leaves all other lines as they are.

The file keeps its owner and mode. On a Proxmox host it is a link into /etc/pve, and stays one.
"""

import posixpath
import re
from collections.abc import Iterable

from homelab.clients.ssh import checked
from homelab.model import public_keys

CURE = "Check that the disk is neither full nor read-only, then try again."


def get_path(user: str) -> str:
    home = "/root" if user == "root" else f"/home/{user}"
    return f"{home}/.ssh/authorized_keys"


def add_keys(machine: checked.SshMachine, user: str, keys: Iterable[str]) -> bool:
    """Append the keys that the file lacks, and return whether there were any. Raises Failed."""
    path = get_path(user)
    text = _read(machine, path)
    lines = public_keys.select_missing(keys, text.splitlines())
    if not lines:
        return False

    error = checked.refused(f"{machine.where}: cannot add an SSH key to {path}", CURE)
    if not text:
        checked.output(machine, ["mkdir", "-p", posixpath.dirname(path)], error)
    elif not text.endswith("\n"):
        lines.insert(0, "")  # ends the file's last line
    checked.output(machine, ["tee", "-a", path], error, stdin="".join(f"{line}\n" for line in lines).encode())
    return True


def list_keys(machine: checked.SshMachine, user: str) -> list[str]:
    """Return the lines of the file. Raises Failed."""
    return _read(machine, get_path(user)).splitlines()


def remove_keys(machine: checked.SshMachine, user: str, keys: Iterable[str]) -> None:
    """Delete every line that has one of these keys. The file is replaced atomically. Raises Failed."""
    path = get_path(user)
    present = set(map(public_keys.get_data, list_keys(machine, user)))
    unwanted = [data for data in map(public_keys.get_data, keys) if data and data in present]
    if unwanted:
        pattern = "|".join(re.escape(data).replace("/", r"\/") for data in unwanted)
        error = checked.refused(f"{machine.where}: cannot remove an SSH key from {path}", CURE)
        checked.output(machine, ["sed", "-E", "-i", "--follow-symlinks", rf"/\s({pattern})(\s|$)/d", path], error)


def _read(machine: checked.SshMachine, path: str) -> str:
    return checked.query(machine, ["cat", path], accept=checked.missing_paths).stdout
