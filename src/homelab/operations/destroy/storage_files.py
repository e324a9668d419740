"""Finds and deletes the files that homelab put on Proxmox storages, and finds the backups of its VMs."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from homelab.clients.proxmox.image_storage import has_checksum_prefix
from homelab.context import Context
from homelab.errors import Failed, HomelabError, NodeFailed, Problem, run_hint
from homelab.model import StorageState, VmFacts
from homelab.operations.destroy import plan
from homelab.recovery.surviving_copies import find_backup, list_offline
from homelab.state.legacy.snippets import SNIPPET

IMAGE = re.compile(r"[^:]+:(?:import|iso)/(?P<name>.+)-(?P<sum>[0-9a-f]{12})\.(?:qcow2|raw|img)")
UBUNTU = "cloudimg"
"""Part of the name of every Ubuntu cloud image, including any that an earlier ISO_URL named."""
FILE_CONTENT_TYPES = frozenset({"import", "iso", "snippets"})


class StorageFile(NamedTuple):
    """An image or a snippet on a node's storage."""

    node: str
    volume: str
    size_bytes: int
    checksum: str = ""
    """The start of an image's checksum, taken from its file name."""


def list_usable_storages(context: Context, node: str) -> tuple[StorageState, ...] | Problem:
    """Return the storages that the node can read now, or the problem if they cannot be listed."""
    try:
        return tuple(storage for storage in context.pve.storages(node) if storage.is_active)
    except Failed as error:
        return _unreadable_problem(node, error)


def find_files(context: Context, storages: Mapping[str, Sequence[StorageState]]) -> Iterator[StorageFile | Problem]:
    """Yield homelab's images and snippets, and a problem for each unreadable storage. Shared ones are read once."""
    configured_image = re.sub(r"[^\w.-]", "_", PurePosixPath(context.config.image.name).stem, flags=re.ASCII)
    visited_shared = set()
    for node, states in storages.items():
        for state in states:
            if state.name in visited_shared or not FILE_CONTENT_TYPES & state.content:
                continue
            if state.is_shared:
                visited_shared.add(state.name)
            try:
                rows = context.pve.storage_content(node, state.name)
            except Failed as error:
                yield _unreadable_problem(node, error)
                continue

            for row in rows:
                image = IMAGE.fullmatch(row.volume)
                if image and (image["name"] == configured_image or UBUNTU in image["name"]):
                    yield StorageFile(node, row.volume, row.size_bytes, image["sum"])
                elif SNIPPET.fullmatch(row.volume):
                    yield StorageFile(node, row.volume, row.size_bytes)


def delete_file(context: Context, file: StorageFile) -> None:
    """Delete an image or a snippet. Raise Failed if a VM uses it or its content is not homelab's."""
    pve = context.pve
    what = f"cannot delete {file.volume}"
    cure = run_hint(f"If you no longer need it, run on {file.node}:", f"pvesm free {file.volume}")

    if has_root := pve.has_root(file.node):
        if pve.is_used_by_vms(file.node, file.volume):
            raise NodeFailed(what, "a VM uses it", cure)
        path = pve.image_path(file.node, file.volume) if file.checksum else ""
        if path and not has_checksum_prefix(pve, file.node, path, file.checksum):
            raise NodeFailed(what, "its checksum does not match the one in its name", cure)
    elif ":import/" not in file.volume:  # VMs are created from import files, but never use them
        raise NodeFailed(what, f"homelab needs SSH access to {file.node} to check whether a VM uses it", cure)

    title = f"{file.volume} on {file.node}"
    with context.report.phase(f"Deleting {title}", f"Deleted {title}", is_result=True):
        pve.delete_volume(file.node, file.volume, as_root=has_root)


def find_newest_backup(context: Context, vm: VmFacts) -> str | None:
    """Describe the VM's newest backup by its time, or by its volume if the name has no time.

    Return "" if it has none, and None if one may exist but is not visible.
    """
    last, _ = find_backup(context, vm, vm.node)
    if not last.volume:
        return None if last.uncertainty or list_offline(context) else ""
    backup = plan.describe_newest_backup([last.volume]) or last.volume
    return backup if last.host == vm.node else f"{backup} of {last.host}"


def _unreadable_problem(node: str, error: HomelabError) -> Problem:
    return Problem(f"{node}: cannot read the host's storages", str(error), error.cure or "Try again.")
