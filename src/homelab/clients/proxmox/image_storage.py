"""Chooses the place of the image on a node: storage, content type, and a file name with the checksum."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.transport import Place
from homelab.errors import NodeFailed
from homelab.model import MIB, StorageState
from homelab.model.settings import NodeConfig
from homelab.runtime.invocation import command

EXTENSION = {"import": ".qcow2", "iso": ".img"}
RAW = ".raw"
SHOWN_DIGITS = 12


def choose(pve: Proxmox, node: NodeConfig, node_storages: Sequence[StorageState], name: str, sha256: str) -> Place:
    """The place for the image. Raises NodeFailed if there is none, Unreachable if it needs SSH and that does not work.

    From `iso` content only root can import, over SSH.
    """
    found = best(node, node_storages, ("iso", "import") if pve.uses_ssh(node.name) else ("import", "iso"))
    if found is None:
        cure = f"{command('doctor')} names the storage and the command"
        raise NodeFailed(f"{node.name}: no storage takes the image", "none has content import or iso", cure)
    storage, content = found
    stem = re.sub(r"[^\w.-]", "_", PurePosixPath(name).stem, flags=re.ASCII)  # as Proxmox names an upload
    filename = f"{stem}-{sha256[:SHOWN_DIGITS]}{_extension(name, content)}"
    if content == "iso":
        pve.root(node.name)
    return Place(storage.name, content, filename, storage.is_shared)


def best(
    node: NodeConfig, node_storages: Sequence[StorageState], contents: Sequence[str]
) -> tuple[StorageState, str] | None:
    """The storage for the image and the content type there; `contents` are the types in the order of preference."""
    storages = [storage for storage in _candidates(node, node_storages) if can_take_files(storage)]
    fit = ((storage, content) for content in contents for storage in storages if content in storage.content)
    return next(fit, None)


def can_take_files(storage: StorageState) -> bool:
    """Is it there, and not a window on the disks of an ESXi host, which has the content `import` too?"""
    return storage.is_active and storage.is_enabled and storage.kind != "esxi"


def check_room(node: NodeConfig, node_storages: Sequence[StorageState], place: Place, size_bytes: int) -> None:
    free_bytes = next(one.free_bytes for one in node_storages if one.name == place.storage)
    if free_bytes >= size_bytes:
        return
    raise NodeFailed(
        f"{node.name}: storage {place.storage} has no room for the image",
        f"{size_bytes / MIB:.1f} MiB are needed, {free_bytes / MIB:.1f} MiB are free",
        f"free some space on it, or set {node.key('ISO_STORAGE')} to another storage",
    )


def checksum_in(volume: str, place: Place) -> str:
    """The checksum digits in the file name, if `volume` is another version of the image at `place`; else empty."""
    stem, extension = place.volume.rsplit(".", 1)
    found = re.fullmatch(rf"{re.escape(stem[:-SHOWN_DIGITS])}([0-9a-f]{{{SHOWN_DIGITS}}})\.{extension}", volume)
    return found[1] if found and volume != place.volume else ""


def _extension(name: str, content: str) -> str:
    """Proxmox derives the format of `import` content from the extension."""
    return RAW if content == "import" and name.endswith(RAW) else EXTENSION[content]


def _candidates(node: NodeConfig, storages: Sequence[StorageState]) -> list[StorageState]:
    """ISO_STORAGE_n alone if set; else STORAGE_n before all others."""
    if node.image_storage:
        return [storage for storage in storages if storage.name == node.image_storage]
    return sorted(storages, key=lambda storage: (storage.name != node.storage, storage.name != "local", storage.name))
