"""Finds and deletes on the storages what homelab has brought there; finds the backups of its VMs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from homelab.cli.commands.destroy import plan
from homelab.clients.proxmox.backups import last_backup
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, Problem
from homelab.model import StorageState, VmFacts
from homelab.state.legacy.snippets import SNIPPET

IMAGE = re.compile(r"[^:]+:(?:import|iso)/(?P<name>.+)-(?P<sum>[0-9a-f]{12})\.(?:qcow2|raw|img)")
UBUNTU = "cloudimg"
"""In the name of every cloud image of Ubuntu, also one that ISO_URL named earlier."""
OF_FILES = frozenset({"import", "iso", "snippets"})


class File(NamedTuple):
    """An image or a snippet on a storage of a node; `checksum` is the beginning of an image's, from its name."""

    node: str
    volume: str
    size_bytes: int
    checksum: str = ""


def usable(context: Context, node: str) -> tuple[StorageState, ...] | Problem:
    """The storages that the node can read now."""
    try:
        return tuple(one for one in context.pve.storages(node) if one.is_active and one.is_enabled)
    except HomelabError as error:
        return _unread(node, error)


def files(context: Context, storages: Mapping[str, Sequence[StorageState]]) -> Iterator[File | Problem]:
    """The images and snippets that homelab has brought, those on shared storages once."""
    own_image = re.sub(r"[^\w.-]", "_", PurePosixPath(context.config.image.name).stem, flags=re.ASCII)
    seen = set()
    for node, states in storages.items():
        for state in states:
            if state.name in seen or not OF_FILES & state.content:
                continue
            seen |= {state.name} if state.is_shared else set()
            try:
                rows = context.pve.storage_content(node, state.name)
            except HomelabError as error:
                yield _unread(node, error)
                continue
            for row in rows:
                image = IMAGE.fullmatch(row.volume)
                if image and (image["name"] == own_image or UBUNTU in image["name"]):
                    yield File(node, row.volume, row.size_bytes, image["sum"])
                elif SNIPPET.fullmatch(row.volume):
                    yield File(node, row.volume, row.size_bytes)


def delete_file(context: Context, file: File) -> None:
    """Delete an image or a snippet, unless a VM uses it or its content is not homelab's. Raises HomelabError."""
    pve = context.pve
    cure = f"if nobody needs it, on {file.node}: pvesm free {file.volume}"
    if has_root := pve.has_root(file.node):
        if pve.is_used_by_vms(file.node, file.volume):
            raise NodeFailed(f"{file.volume} stays", "a VM uses it", cure)
        path = pve.image_path(file.node, file.volume) if file.checksum else ""
        if path and not pve.file_sha256(file.node, path).startswith(file.checksum):
            raise NodeFailed(f"{file.volume} stays", "its checksum is not the one in its name", cure)
    elif ":import/" not in file.volume:  # what VMs are made from, but never use
        raise NodeFailed(f"{file.volume} stays", f"without SSH to {file.node} nobody knows whether a VM uses it", cure)
    pve.free_volume(file.node, file.volume, as_root=has_root)
    context.report.say(f"{file.volume} on {file.node} is deleted")


def newest_backup(context: Context, vm: VmFacts) -> str | None:
    """See plan.newest_backup; None if there may be one that cannot be seen."""
    last = last_backup(context.pve, vm)
    return plan.newest_backup([last.volume]) or last.volume or (None if last.doubt else "")


def _unread(node: str, error: HomelabError) -> Problem:
    return Problem(f"{node}: its storages cannot be read", str(error), error.cure or "run again")
