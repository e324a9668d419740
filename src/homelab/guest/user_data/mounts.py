"""Decides which of the user's fstab entries are restored from a VM's previous OS to the current one."""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from homelab.clients.ssh.files import SudoRunner
from homelab.guest.files.k3s_files import CREDENTIALS_OPTION
from homelab.guest.fstab import (
    BEFORE_K3S,
    DATA_MOUNT,
    LONGHORN_DIR,
    FstabEntry,
    parse_fstab,
    unescape_field,
    with_data_directories,
    with_lines,
)
from homelab.guest.login import InstallPackage
from homelab.guest.paths import is_below
from homelab.planning.data_disk import MOUNTED_DIRS

BUILTIN_FILE_SYSTEM = re.compile(
    r"auto|none|bind|ext[234]|xfs|btrfs|vfat|exfat|ntfs3|iso9660|tmpfs|hugetlbfs|bpf|9p|virtiofs"
)
"""Matches the file system types that need no mount helper."""
NUMBERED_DISK = re.compile(r"/dev/[sv]d[a-z]+\d*")
"""Matches device names that may refer to a different disk after a reboot."""
SOURCE_TAG = re.compile(r'(UUID|LABEL|PARTUUID|PARTLABEL)="?([^"]*)"?')


class SavedMount(NamedTuple):
    """An fstab entry of the previous OS."""

    line: FstabEntry
    obstacle: str = ""
    """Why the entry is restored only as a comment. Empty if it can be mounted."""


def list_user_entries(fstab: str) -> list[FstabEntry]:
    """Return the entries that were written by the user, and not by the image, cloud-init or homelab."""
    return [line for line in parse_fstab(fstab) if line.is_user_entry]


def find_missing_entries(saved: str, present: str, uuids: Mapping[str, str]) -> list[FstabEntry]:
    """Return the user's entries that are in `saved` but not in `present`. `uuids` maps old device names to UUIDs."""
    mount_points = {line.place for line in list_user_entries(present)}
    return [_with_uuid_source(line, uuids) for line in list_user_entries(saved) if line.place not in mount_points]


def _with_uuid_source(line: FstabEntry, uuids: Mapping[str, str]) -> FstabEntry:
    uuid = uuids.get(line.source) if NUMBERED_DISK.fullmatch(line.source) else None
    return line._replace(source=f"UUID={uuid}") if uuid else line


def with_mounts(fstab: str, mounts: Collection[SavedMount]) -> str:
    """Return the fstab with these mounts and the data disk's directories. `nofail` keeps them from blocking a boot."""
    new_lines = [text for text in map(_format_mount, mounts) if text not in fstab.splitlines()]
    return with_data_directories(with_lines(fstab, *new_lines))


def _format_mount(mount: SavedMount) -> str:
    if mount.obstacle:
        return f"# {mount.line} # homelab: {mount.obstacle}"
    return str(mount.line.with_options("nofail", *BEFORE_K3S))


def list_unpreserved_mounts(fstab: str) -> list[str]:
    """Return the mount points of the entries that depend on this OS disk: swap, and sources outside /home."""
    lines = list_user_entries(fstab)
    preserved = ["/dev", "/home", *MOUNTED_DIRS, *(line.place for line in lines if line.kind != "swap")]
    return [
        line.place
        for line in lines
        if line.kind == "swap" or ((source := _source_path(line)) and not is_below(source, preserved))
    ]


def check_mounts(root: SudoRunner, lines: Collection[FstabEntry], install: InstallPackage) -> Iterator[SavedMount]:
    """Yield each entry with what blocks it in the running OS. May install packages. Raises HomelabError."""
    if not all(_exists(root, helper) for helper in map(_mount_helper, lines) if helper):
        install("nfs-common")  # a new OS gets its packages anyway, but not until k3s starts
    pending_mounts = [DATA_MOUNT, *MOUNTED_DIRS]
    for line in lines:
        blocker = _find_blocker(root, line, pending_mounts)
        if not blocker:
            pending_mounts.append(line.place)
        yield SavedMount(line, blocker)


def _find_blocker(root: SudoRunner, line: FstabEntry, pending_mounts: Collection[str]) -> str:
    """Return why the entry cannot be mounted, or "". Paths below `pending_mounts` cannot be checked yet."""
    if line.kind == "swap":
        return "swap is not set up"
    if line.place in MOUNTED_DIRS and line.place != LONGHORN_DIR:
        return "that directory is on the data disk"
    if NUMBERED_DISK.fullmatch(line.source):
        return f"{line.source} may now be a different disk"
    for path in filter(None, (*_needed_paths(line), _mount_helper(line))):
        if not is_below(path, pending_mounts) and not _exists(root, path):
            return f"{path} is missing"
    if not is_below(line.place, pending_mounts) and _has_files(root, line.place):
        return "it would hide files of this system"
    return ""


def _needed_paths(line: FstabEntry) -> list[str]:
    credentials_files = map(unescape_field, CREDENTIALS_OPTION.findall(line.options))
    return [path for path in (_source_path(line), *credentials_files) if path]


def _source_path(line: FstabEntry) -> str:
    """Return the path of the device, file or directory that is mounted, or "" for a network share."""
    source = unescape_field(line.source)
    if tag := SOURCE_TAG.fullmatch(source):
        name = tag[2].replace(" ", r"\x20").replace("/", r"\x2f")
        return f"/dev/disk/by-{tag[1].lower()}/{name}"
    return source if re.fullmatch(r"/[^/][^:]*", source) else ""


def _mount_helper(line: FstabEntry) -> str:
    """Return the path of the program that mounts the entry, or "" if none is needed."""
    if line.kind == "swap" or BUILTIN_FILE_SYSTEM.fullmatch(line.kind):
        return ""
    return f"/usr/bin/{line.kind.removeprefix('fuse.')}" if "." in line.kind else f"/sbin/mount.{line.kind}"


def _exists(root: SudoRunner, path: str) -> bool:
    return root.run(["ls", "-d", path]).exit_code == 0


def _has_files(root: SudoRunner, directory: str) -> bool:
    return bool(root.run(["find", directory, "-xdev", "-type", "f", "-print0", "-quit"]).stdout)
