"""Decides which of the owner's lines in the /etc/fstab of a VM's last system the present one gets."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from homelab.clients.ssh.files import Sudo
from homelab.guest.files.k3s_files import CREDENTIALS_OPTION
from homelab.guest.fstab import BEFORE_K3S, DATA, LONGHORN, Line, lines_in, unescaped, with_folders, with_lines
from homelab.guest.login import InstallPackage
from homelab.guest.paths import is_below
from homelab.planning.data_disk import FOLDERS

IN_KERNEL = re.compile(r"auto|none|bind|ext[234]|xfs|btrfs|vfat|exfat|ntfs3|iso9660|tmpfs|hugetlbfs|bpf|9p|virtiofs")
"""The types that need no helper program."""
NUMBERED_DISK = re.compile(r"/dev/[sv]d[a-z]+\d*")
"""Such a name may be that of another disk at the next boot."""
TAG = re.compile(r'(UUID|LABEL|PARTUUID|PARTLABEL)="?([^"]*)"?')


class Mount(NamedTuple):
    """A line of the last system, and why the present one has it only as a comment, if so."""

    line: Line
    obstacle: str = ""


def owners_lines(fstab: str) -> list[Line]:
    """Those that neither the image, nor cloud-init, nor homelab has written."""
    return [line for line in lines_in(fstab) if line.is_users]


def missing_lines(saved: str, present: str, uuids: Mapping[str, str]) -> list[Line]:
    """The owner's lines in `saved` for which `present` has none. `uuids` are by the names that disks had then."""
    places = {line.place for line in owners_lines(present)}
    return [_by_uuid(line, uuids) for line in owners_lines(saved) if line.place not in places]


def _by_uuid(line: Line, uuids: Mapping[str, str]) -> Line:
    uuid = uuids.get(line.source) if NUMBERED_DISK.fullmatch(line.source) else None
    return line._replace(source=f"UUID={uuid}") if uuid else line


def with_mounts(fstab: str, mounts: Collection[Mount]) -> str:
    """The text with these lines and the folders of the data disk. With `nofail`, none keeps the VM from booting."""
    return with_folders(with_lines(fstab, *(text for text in map(_text, mounts) if text not in fstab.splitlines())))


def _text(mount: Mount) -> str:
    if mount.obstacle:
        return f"# {mount.line} # homelab: {mount.obstacle}"
    return str(mount.line.with_options("nofail", *BEFORE_K3S))


def known_to_stay(fstab: str) -> list[str]:
    """The places of those lines that need something of this system disk: swap, or a source outside /home."""
    lines = owners_lines(fstab)
    coming = ["/dev", "/home", *FOLDERS, *(line.place for line in lines if line.kind != "swap")]
    return [
        line.place
        for line in lines
        if line.kind == "swap" or ((source := _source_path(line)) and not is_below(source, coming))
    ]


def checked(root: Sudo, lines: Collection[Line], install: InstallPackage) -> Iterator[Mount]:
    """Each line with its obstacle in the system that runs. Raises HomelabError."""
    if not all(_exists(root, helper) for helper in map(_helper, lines) if helper):
        install("nfs-common")  # a new system gets its packages anyway, but only while k3s starts
    coming = [DATA, *FOLDERS]
    for line in lines:
        obstacle = _obstacle(root, line, coming)
        coming += [] if obstacle else [line.place]
        yield Mount(line, obstacle)


def _obstacle(root: Sudo, line: Line, coming: Collection[str]) -> str:
    """`coming` are the places at which something is about to be mounted; what is below them cannot be seen yet."""
    if line.kind == "swap":
        return "swap is not set up"
    if line.place in FOLDERS and line.place != LONGHORN:
        return "that folder is on the data disk"
    if NUMBERED_DISK.fullmatch(line.source):
        return f"{line.source} may be another disk now"
    for path in filter(None, (*_needed_paths(line), _helper(line))):
        if not is_below(path, coming) and not _exists(root, path):
            return f"{path} is missing"
    if not is_below(line.place, coming) and _has_files(root, line.place):
        return "it would hide files of this system"
    return ""


def _needed_paths(line: Line) -> list[str]:
    return [path for path in (_source_path(line), *map(unescaped, CREDENTIALS_OPTION.findall(line.options))) if path]


def _source_path(line: Line) -> str:
    """The device, file or folder that is mounted; empty for a share."""
    source = unescaped(line.source)
    if tag := TAG.fullmatch(source):
        name = tag[2].replace(" ", r"\x20").replace("/", r"\x2f")
        return f"/dev/disk/by-{tag[1].lower()}/{name}"
    return source if re.fullmatch(r"/[^/][^:]*", source) else ""


def _helper(line: Line) -> str:
    """The program that mounts it; empty if it needs none."""
    if line.kind == "swap" or IN_KERNEL.fullmatch(line.kind):
        return ""
    return f"/usr/bin/{line.kind.removeprefix('fuse.')}" if "." in line.kind else f"/sbin/mount.{line.kind}"


def _exists(root: Sudo, path: str) -> bool:
    return root.run(["ls", "-d", path]).exit_code == 0


def _has_files(root: Sudo, folder: str) -> bool:
    return bool(root.run(["find", folder, "-xdev", "-type", "f", "-print0", "-quit"]).stdout)
