"""Parses volume names, and resolves them to paths."""

from __future__ import annotations

import posixpath
import re
from dataclasses import dataclass

from pvelab.proxmox.formats import VOLUME_ID
from pvelab.proxmox.responses import refused
from pvelab.proxmox.rules import storages
from pvelab.proxmox.state import Storage

FOLDERS = {
    "images": "images",
    "iso": "template/iso",
    "vztmpl": "template/cache",
    "backup": "dump",
    "snippets": "snippets",
    "import": "import",
}
NAMES = {
    "iso": re.compile(r"iso/[^/]+\.(?:iso|img)", re.I),
    "vztmpl": re.compile(r"vztmpl/[^/]+\.(?:tar\.(?:gz|xz|zst|bz2)|tgz)"),
    "backup": re.compile(r"backup/[^/]+\.(?:tgz|(?:tar|vma)(?:\.(?:gz|lzo|zst|bz2))?)"),
    "snippets": re.compile(r"snippets/[^/]+"),
    "import": re.compile(r"import/[a-zA-Z0-9\-.+=_]+\.(?:ova|ovf|qcow2|raw|vmdk)"),
}
IMAGE_NAME = re.compile(r"[^/\s]+\.(raw|qcow2|vmdk|subvol)")
BLOCK_NAME = re.compile(r"(?:vm|base)-(\d+)-\S+")
BACKED_UP = re.compile(r"vzdump-(?:openvz|lxc|qemu)-(\d+)-.")
"""How the file of a backup begins, with the VMID."""
STANDARD_BACKUP = re.compile(r"vzdump-\w+-\d+-\d{4}(?:_\d\d){2}-\d\d(?:_\d\d){2}\.(?:tgz|tar|vma)(?:\.\w+)?")
"""A name as vzdump gives it, such as vzdump-qemu-100-2026_01_31-02_00_00.vma.zst."""
SNAPSHOT = re.compile(r"backup/vm/(\d+)/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
"""A backup on a Proxmox Backup Server, such as backup/vm/100/2026-01-31T02:00:00Z. Its file has `_` for each `/`."""


@dataclass(frozen=True, slots=True)
class VolumeName:
    """The parts of a volume name."""

    name: str
    content: str
    format: str
    vmid: int = 0


def split(volid: str) -> tuple[str, str]:
    """Storage and name of a volume id. Raises ApiError."""
    match = VOLUME_ID.fullmatch(volid)
    if not match:
        raise refused(f"unable to parse volume ID '{volid}'")
    return match[1], match[2]


def parse(storage: Storage, name: str) -> VolumeName:
    """A volume's name as the storage understands it. Raises ApiError."""
    if storage.type == "pbs":
        return _parse_snapshot_name(name)
    if not storages.in_folder(storage):
        return _parse_block_name(storage, name)
    match = re.fullmatch(r"(?:\d+/base-[^/\s]+/)?(\d+)/(\S+)", name)
    if match:
        form = IMAGE_NAME.fullmatch(match[2])
        if not form:
            raise refused(f"unable to parse volume filename '{match[2]}'")
        return VolumeName(match[2], "images", form[1], int(match[1]))
    for content, pattern in NAMES.items():
        if content in storage.possible and pattern.fullmatch(name):
            file = posixpath.basename(name)
            backed_up = BACKED_UP.match(file) if content == "backup" else None
            return VolumeName(file, content, file_format(content, file), int(backed_up[1]) if backed_up else 0)
    raise refused(f"unable to parse directory volume name '{name}'")


def path(storage: Storage, name: str) -> str:
    """Where the node finds a volume. Raises ApiError."""
    parsed = parse(storage, name)
    if storage.type == "zfspool":
        return f"/dev/zvol/{storage.options.get('pool', 'rpool/data')}/{parsed.name}"
    if not storages.in_folder(storage):
        return f"/dev/{storage.options.get('vgname', 'pve')}/{parsed.name}"
    below = f"images/{parsed.vmid}" if parsed.content == "images" else FOLDERS[parsed.content]
    return posixpath.join(storage.path, below, parsed.name)


def is_renamed(backup: str) -> bool:
    """Return whether a backup's file or volume has another name than vzdump gives. No job prunes such a backup."""
    return not (STANDARD_BACKUP.fullmatch(posixpath.basename(backup)) or SNAPSHOT.search(backup))


def file_format(content: str, file: str) -> str:
    """The format that a listing shows for a file of that content type."""
    if content == "iso":
        return "iso"
    if content == "snippets":
        return "snippet"
    if content == "vztmpl":
        return "t" + file.rpartition(".")[2].removeprefix("t")
    return file.partition(".")[2] if content == "backup" else file.rpartition(".")[2]


def _parse_snapshot_name(name: str) -> VolumeName:
    match = SNAPSHOT.fullmatch(name)
    if not match:
        raise refused(f"unable to parse PBS volume name '{name}'")
    return VolumeName(name.replace("/", "_"), "backup", "pbs-vm", int(match[1]))


def _parse_block_name(storage: Storage, name: str) -> VolumeName:
    if storage.type == "zfspool" and name.startswith("base-"):  # a linked clone is BASE/NAME
        name = posixpath.basename(name)
    match = BLOCK_NAME.fullmatch(name)
    if not match:
        kind = "zfs" if storage.type == "zfspool" else "lvm"
        raise refused(f"unable to parse {kind} volume name '{name}'")
    return VolumeName(name, "images", "raw", int(match[1]))
