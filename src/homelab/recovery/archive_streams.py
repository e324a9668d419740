"""Finds the command with which one host reads an archive on another. A copy could fill the reader's root disk."""

import posixpath
import shlex
from typing import NamedTuple

from homelab.clients.proxmox.nightly_unit import format_login
from homelab.clients.proxmox.parsers import get_text
from homelab.clients.proxmox.storage_places import find_backup_folder
from homelab.context import Context
from homelab.errors import or_none

UNPACKERS = {".zst": "zstd -dc", ".gz": "gzip -dc", ".lzo": "lzop -dc", ".vma": "cat"}
"""`qmrestore` takes only an unpacked archive on its standard input."""


class ArchiveStream(NamedTuple):
    host: str
    """The host that has the archive."""
    command: str
    """The shell command that prints it unpacked, on any other host of the cluster."""


def find_stream(context: Context, host: str, volume: str) -> ArchiveStream | None:
    """Return None if the archive is no file, as on a Proxmox Backup Server, or if its folder cannot be read."""
    storage, _, name = volume.partition(":backup/")
    settings = or_none(lambda: context.pve.storage_settings(host)) or ()
    folder = find_backup_folder(next((row for row in settings if get_text(row, "storage") == storage), {}))
    members = context.cluster.members if context.cluster else ()
    address = next((member.address for member in members if member.name == host), "")
    unpacker = UNPACKERS.get(posixpath.splitext(name)[1])
    if not (folder and address and unpacker):
        return None

    path = f"{folder}/{name}"
    words = [*format_login(host, address), *unpacker.split(), shlex.quote(path)]  # the path passes through two shells
    return ArchiveStream(host, f"{shlex.join(words)} </dev/null")  # or ssh would swallow the lines pasted after it
