"""The lines of a VM's /etc/fstab: those for its data disk and the folders on it, and its owner's. Pure functions."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from typing import NamedTuple

from homelab.guest.paths import is_below
from homelab.planning.data_disk import FOLDERS

FSTAB = "/etc/fstab"
MOUNTS_OF_IMAGE = frozenset({"/", "/boot", "/boot/efi"})
DATA = "/var/lib/homelab/data"
"""Where the disk is mounted. Its FOLDERS have the same path there as in the system."""
SYSTEM_ID = "/var/lib/homelab/system-id"
DATA_ID = f"{DATA}/system-id"
"""They hold the same text in the system that k3s last ran on."""
# no x-systemd.growfs: without the disk, the whole boot would wait for it, and SSH with it
# private, since a mount below one of the folders would show up a second time below DATA
OPTIONS = "nofail,private,x-systemd.device-timeout=300s"
FOLDER_LINES = tuple(f"{DATA}{folder} {folder} none bind,nofail 0 0" for folder in FOLDERS)
LONGHORN = "/var/lib/longhorn"
"""The one of the FOLDERS for which the owner may have another disk."""
BEFORE_K3S = ("x-systemd.before=k3s.service", "x-systemd.before=k3s-agent.service")
"""Nothing else waits for a mount with `nofail`, so that pods could write to the folder beneath it."""
SOURCE = re.compile(rf"^([ \t]*)[^#\s]\S*(?=[ \t]+{DATA}[ \t])", re.MULTILINE)
"""What is mounted at DATA, with the blanks before it."""
DISABLED = re.compile(r"^# (.+) # homelab: (?!it would hide ).*$", re.MULTILINE)
"""A user's line that homelab has commented out until what the mount needs is available."""


class Line(NamedTuple):
    """A line of fstab. Its fields are as they are written there, with `\\040` for a space."""

    source: str
    target: str
    kind: str = "auto"
    options: str = "defaults"
    dump: str = "0"
    check: str = "0"

    def __str__(self) -> str:
        return " ".join(self)

    @property
    def place(self) -> str:
        """The folder at which it is mounted; for swap, the file or device."""
        return posixpath.normpath(unescaped(self.source if self.kind == "swap" else self.target))

    @property
    def is_ours(self) -> bool:
        """Is it for the data disk, or for a folder that has the same path there?"""
        return self.place == DATA or self.source == f"{DATA}{self.target}"

    @property
    def is_users(self) -> bool:
        """Tell whether neither the image, nor cloud-init, nor homelab has written it."""
        return not (self.is_ours or self.place in MOUNTS_OF_IMAGE or self.has("comment=cloudconfig"))

    def has(self, option: str) -> bool:
        return option in self.options.split(",")

    def with_options(self, *options: str) -> Line:
        return self._replace(options=",".join(dict.fromkeys((*self.options.split(","), *options))))


def lines_in(text: str) -> list[Line]:
    rows = (re.findall(r"[^ \t]+", line) for line in text.splitlines() if not line.lstrip().startswith("#"))
    return [Line(*row[:6]) for row in rows if len(row) > 1]


def user_mounts(text: str, *, with_disabled: bool = False) -> list[Line]:
    """Return the user's lines that have a mount point, optionally with those that homelab has commented out."""
    lines = lines_in(DISABLED.sub(r"\1", text) if with_disabled else text)
    return [line for line in lines if line.is_users and line.kind != "swap" and line.place.startswith("/")]


def escaped(path: str) -> str:
    """Return the path as a field of fstab, with octal numbers for white space and backslashes."""
    return re.sub(r"[ \t\n\\]", lambda character: f"\\{ord(character[0]):03o}", path)


def unescaped(field: str) -> str:
    """A field of fstab or /proc/mounts, with characters in place of their octal numbers."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), field)


def has_disk_by_uuid(text: str) -> bool:
    """Is the data disk found whatever Proxmox calls it? Its names in /dev/disk/by-id depend on the release."""
    sources = [found[0].strip() for found in SOURCE.finditer(text)]
    return bool(sources) and all(source.startswith("UUID=") for source in sources)


def with_disk(text: str, uuid: str) -> str:
    """Have the file system with this UUID mounted at DATA, in place of what was mounted there."""
    source = f"UUID={uuid}"
    if SOURCE.search(text):
        return SOURCE.sub(rf"\g<1>{source}", text)
    return with_lines(text, f"{source} {DATA} ext4 {OPTIONS} 0 2")


def host_path_line(folder: str) -> str:
    """The line for a folder of pods on the data disk. k3s does not start without it: an older copy lies beneath."""
    required = (option.replace("before", "required-by") for option in BEFORE_K3S)
    field = escaped(folder)
    return str(Line(f"{DATA}{field}", field, "none", "bind,nofail").with_options(*BEFORE_K3S, *required))


def host_paths_in(text: str) -> tuple[str, ...]:
    """Return the directories of pods that are mounted from the data disk, except for misplaced ones."""
    misplaced = misplaced_host_paths(text)
    return tuple(line.place for line in _host_path_lines(text) if line.place not in misplaced)


def misplaced_host_paths(text: str) -> tuple[str, ...]:
    """Return the directories that are mounted from the data disk over a mount of the user, which they hide.

    Versions up to 1.4.2 wrote such lines if the user's share was offline during a rebuild.
    """
    mount_points = [line.place for line in user_mounts(text)]
    return tuple(line.place for line in _host_path_lines(text) if is_below(line.place, mount_points))


def without_misplaced_host_paths(text: str) -> str:
    misplaced = misplaced_host_paths(text)
    rows = text.splitlines(keepends=True)
    return "".join(row for row in rows if not any(line.place in misplaced for line in _host_path_lines(row)))


def _host_path_lines(text: str) -> list[Line]:
    return [line for line in lines_in(text) if line.is_ours and line.place not in (DATA, *FOLDERS)]


def with_host_paths(text: str, folders: Iterable[str]) -> str:
    return with_lines(text, *(host_path_line(folder) for folder in folders if folder not in host_paths_in(text)))


def folders_in(text: str) -> tuple[str, ...]:
    """The folders that are to be on the data disk: not that of Longhorn if the owner mounts something else there."""
    has_own = any(line.place == LONGHORN and not line.is_ours for line in lines_in(text))
    return (*(folder for folder in FOLDERS if not (has_own and folder == LONGHORN)), *host_paths_in(text))


def with_folders(text: str) -> str:
    """Have the folders on the data disk mounted where k3s looks for them, and no other ones of the FOLDERS."""
    lines = text.splitlines()
    folders = folders_in(text)
    wanted = [line for folder, line in zip(FOLDERS, FOLDER_LINES, strict=True) if folder in folders]
    kept = [line for line in lines if line in wanted or line not in FOLDER_LINES]
    return with_lines(text if kept == lines else "\n".join([*kept, ""]), *(one for one in wanted if one not in lines))


def with_lines(text: str, *lines: str) -> str:
    return "\n".join([*text.splitlines(), *lines, ""]) if lines else text
