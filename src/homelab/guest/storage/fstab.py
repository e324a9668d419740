"""Parses and edits a VM's /etc/fstab: the entries for the data disk and the user's own. Pure functions."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection
from typing import NamedTuple

from homelab.guest.storage.paths import is_below
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from homelab.runtime.invocation import cite_help

FSTAB = "/etc/fstab"
IMAGE_MOUNTS = frozenset({"/", "/boot", "/boot/efi"})
DATA_MOUNT = "/var/lib/homelab/data"
"""The mount point of the data disk. Each of MOUNTED_DIRS has the same path below it as in the OS."""
SYSTEM_ID = "/var/lib/homelab/system-id"
DATA_ID = f"{DATA_MOUNT}/system-id"
"""SYSTEM_ID and DATA_ID have the same content in the OS on which k3s last ran."""
# Without x-systemd.growfs, because a missing disk would then block the whole boot, including SSH.
# With `private`, because a mount below one of the directories would otherwise appear again below DATA_MOUNT.
OPTIONS = "nofail,private,x-systemd.device-timeout=300s"
DIRECTORY_ENTRIES = tuple(f"{DATA_MOUNT}{directory} {directory} none bind,nofail 0 0" for directory in MOUNTED_DIRS)
LONGHORN_DIR = "/var/lib/longhorn"
"""The only one of MOUNTED_DIRS at which the user may mount a different disk."""
BEFORE_K3S = ("x-systemd.before=k3s.service", "x-systemd.before=k3s-agent.service")
"""Makes k3s wait for a mount. With `nofail` alone, pods could write to the directory underneath it."""
CLOUD_INIT_OPTION = re.compile(r"comment=cloudconfig|x-systemd\.(requires|after)=cloud-init[\w-]*\.service")
DATA_DISK_SOURCE = re.compile(rf"^([ \t]*)[^#\s]\S*(?=[ \t]+{DATA_MOUNT}[ \t])", re.MULTILINE)
"""Matches the source of the entry for DATA_MOUNT, including any leading white space."""
DISABLED = re.compile(r"^# (.+) # homelab: (?!it would hide ).*$", re.MULTILINE)
"""A user's line that homelab has commented out until what the mount needs is available."""


class FstabEntry(NamedTuple):
    """An fstab entry. Its fields are stored as written, with `\\040` for a space."""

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
        """Return the mount point, or the file or device for swap."""
        return posixpath.normpath(unescape_field(self.source if self.kind == "swap" else self.target))

    @property
    def is_ours(self) -> bool:
        """Check whether the entry is for the data disk, or for a directory that is bind-mounted from it."""
        return self.place == DATA_MOUNT or self.source == f"{DATA_MOUNT}{self.target}"

    @property
    def is_user_entry(self) -> bool:
        """Check whether the entry was written by the user or their snippet, and not by the image or homelab."""
        is_swap_of_cloud_init = self.kind == "swap" and self.has("comment=cloudconfig")  # it has no files to keep
        return not (self.is_ours or self.place in IMAGE_MOUNTS or is_swap_of_cloud_init)

    def without_cloud_init(self) -> FstabEntry:
        """Return the entry as the user's own, which cloud-init does not remove, and which needs none of its units."""
        options = [option for option in self.options.split(",") if not CLOUD_INIT_OPTION.fullmatch(option)]
        return self._replace(options=",".join(options) or "defaults")

    def has(self, option: str) -> bool:
        return option in self.options.split(",")

    def is_same_mount(self, other: FstabEntry) -> bool:
        """Check whether the entries differ at most in the options that homelab adds."""
        differing_options = set(self.options.split(",")) ^ set(other.options.split(","))
        is_same = (self.source, self.place, self.kind) == (other.source, other.place, other.kind)
        return is_same and differing_options <= {"nofail", *BEFORE_K3S}

    def with_options(self, *options: str) -> FstabEntry:
        return self._replace(options=",".join(dict.fromkeys((*self.options.split(","), *options))))


def parse_fstab(text: str) -> list[FstabEntry]:
    rows = (re.findall(r"[^ \t]+", line) for line in text.splitlines() if not line.lstrip().startswith("#"))
    return [FstabEntry(*row[:6]) for row in rows if len(row) > 1]


def user_mounts(text: str, *, with_disabled: bool = False) -> list[FstabEntry]:
    """Return the user's lines that have a mount point, optionally with those that homelab has commented out."""
    lines = parse_fstab(DISABLED.sub(r"\1", text) if with_disabled else text)
    return [line for line in lines if line.is_user_entry and line.kind != "swap" and line.place.startswith("/")]


def escape_field(path: str) -> str:
    """Return the path as a field of fstab, with octal numbers for white space and backslashes."""
    return re.sub(r"[ \t\n\\]", lambda character: f"\\{ord(character[0]):03o}", path)


def unescape_field(field: str) -> str:
    """Return a field of fstab or /proc/mounts with its octal escapes decoded."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), field)


def has_disk_by_uuid(text: str) -> bool:
    """Check whether the data disk is mounted by UUID. Its names in /dev/disk/by-id depend on the Proxmox release."""
    sources = [match[0].strip() for match in DATA_DISK_SOURCE.finditer(text)]
    return bool(sources) and all(source.startswith("UUID=") for source in sources)


def with_data_disk(text: str, uuid: str) -> str:
    """Return the fstab with the file system of this UUID mounted at DATA_MOUNT, replacing any previous source."""
    source = f"UUID={uuid}"
    if DATA_DISK_SOURCE.search(text):
        return DATA_DISK_SOURCE.sub(rf"\g<1>{source}", text)
    return with_lines(text, f"{source} {DATA_MOUNT} ext4 {OPTIONS} 0 2")


def format_host_path_entry(directory: str) -> str:
    """Return the entry that mounts a hostPath directory from the data disk.

    k3s requires this mount in order to start, because an outdated copy lies underneath it.
    """
    required = (option.replace("before", "required-by") for option in BEFORE_K3S)
    field = escape_field(directory)
    return str(FstabEntry(f"{DATA_MOUNT}{field}", field, "none", "bind,nofail").with_options(*BEFORE_K3S, *required))


def list_host_paths(text: str) -> tuple[str, ...]:
    """Return the directories of pods that are mounted from the data disk, except for misplaced ones."""
    misplaced = misplaced_host_paths(text)
    return tuple(line.place for line in _host_path_lines(text) if line.place not in misplaced)


def misplaced_host_paths(text: str) -> tuple[str, ...]:
    """Return the directories of the data disk that are mounted over a mount of the user, and so hide it.

    Versions up to 1.4.2 wrote such lines if the user's share was offline during a rebuild.
    """
    mount_points = [line.place for line in user_mounts(text)]
    return tuple(line.place for line in _host_path_lines(text) if is_below(line.place, mount_points))


def without_misplaced_host_paths(text: str) -> str:
    return _without_host_paths(text, misplaced_host_paths(text))


def _without_host_paths(text: str, paths: Collection[str]) -> str:
    rows = text.splitlines(keepends=True)
    return "".join(row for row in rows if not any(line.place in paths for line in _host_path_lines(row)))


def _host_path_lines(text: str) -> list[FstabEntry]:
    return [line for line in parse_fstab(text) if line.is_ours and line.place not in (DATA_MOUNT, *MOUNTED_DIRS)]


def with_host_paths(text: str, paths: Collection[str]) -> str:
    """Return the fstab with an entry for each path, and without the entries of host paths that they contain."""
    added = [path for path in paths if path not in list_host_paths(text)]
    contained = [path for path in list_host_paths(text) if is_below(path, added) and path not in paths]
    return with_lines(_without_host_paths(text, contained), *map(format_host_path_entry, added))


def list_data_directories(text: str) -> tuple[str, ...]:
    """Return the directories that belong on the data disk, without Longhorn's if the user mounts something there."""
    has_user_mount = any(line.place == LONGHORN_DIR and not line.is_ours for line in parse_fstab(text))
    return (*(path for path in MOUNTED_DIRS if not (has_user_mount and path == LONGHORN_DIR)), *list_host_paths(text))


def has_longhorn_conflict(text: str) -> bool:
    """Check whether the user's entry for Longhorn's directory loses to homelab's, because systemd uses the first."""
    entries = [line for line in parse_fstab(text) if line.place == LONGHORN_DIR]
    return any(line.is_user_entry for line in entries) and entries[0].is_ours


def with_data_directories(text: str) -> str:
    """Return the fstab with an entry for each of MOUNTED_DIRS that belongs on the data disk."""
    directories = list_data_directories(text)
    required = [line for path, line in zip(MOUNTED_DIRS, DIRECTORY_ENTRIES, strict=True) if path in directories]
    return with_lines(text, *(line for line in required if line not in text.splitlines()))


def with_lines(text: str, *lines: str) -> str:
    return "\n".join([*text.splitlines(), *lines, ""]) if lines else text


def move_longhorn_hint() -> str:
    return f"To use your own disk, follow {cite_help('Move Longhorn to its own disk')}."
