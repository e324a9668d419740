"""Examines host paths on the disk of a running VM, or on a mounted old OS disk, to find the workload data."""

import posixpath
import re
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, stat_paths
from homelab.clients.ssh.shell import Shell
from homelab.errors import run_hint
from homelab.guest.files.k3s_files import MAX_READ_ONLY_BYTES, is_system_path
from homelab.guest.storage.fstab import FSTAB, FstabEntry, user_mounts
from homelab.guest.storage.host_path_rules import MERGED_INTO_USR, canonicalize
from homelab.guest.storage.paths import is_below, with_parents

PACKAGE_LISTS = "/var/lib/dpkg/info"
MAX_LINKS = 10
TIMEOUT_S = 120
NETWORK_FILE_SYSTEM = re.compile(r"nfs4?|cifs|smb3|ceph|glusterfs|davfs|fuse\.(sshfs|rclone|glusterfs|s3fs)")


class PathKind(Enum):
    """What a host path is on the disk."""

    DIRECTORY = auto()
    """A directory with workload data."""
    MISSING = auto()
    """It does not exist yet, and would be workload data."""
    BEHIND_LINK = auto()
    """Workload data that is reached through a symbolic link, which a new OS would not have."""
    USER_MOUNT = auto()
    """It is at or below a mount point in the user's fstab, and is local to the VM."""
    NETWORK_SHARE = auto()
    """It is at or below the mount point of a network share in the user's fstab."""
    SYSTEM = auto()
    """It belongs to a package, the OS or k3s, or holds files that do."""
    FILE = auto()
    """A single file with workload data."""
    OTHER = auto()
    """A socket, a device, or a file behind a symbolic link, which is saved like one that pods only read."""

    @property
    def is_local_data(self) -> bool:
        """Tell whether a pod can keep data there that exists only in this VM."""
        return self not in (PathKind.NETWORK_SHARE, PathKind.SYSTEM, PathKind.OTHER)

    @property
    def has_to_move(self) -> bool:
        """Tell whether it is workload data that a rebuild would lose unless it is on the data disk."""
        return self.is_local_data and self is not PathKind.USER_MOUNT


class _Entry(NamedTuple):
    """A directory entry: its type as find's %y prints it, and the target if it is a symbolic link."""

    kind: str
    target: str


def inspect_paths(shell: Shell, paths: Collection[str], root: str = "") -> dict[str, PathKind]:
    """Classify canonical paths in the OS that is mounted at `root`, or in the running one. Raises Failed.

    Nothing at or below a user's mount point is accessed, because a share that is offline would block.
    """
    if not paths:
        return {}

    mounts = user_mounts(get_text(shell, f"{root}{FSTAB}") or "", with_disabled=True)
    resolved, entries = _resolve(shell, paths, root, [line.place for line in mounts])
    existing = {path for path in resolved.values() if path in entries and entries[path].kind in ("d", "f")}
    packaged = _packaged(shell, [path for path in existing if not is_system_path(path)], root)

    def classify(path: str) -> PathKind:
        real = resolved[path]
        if mount := _innermost_mount(real, mounts):
            is_share = NETWORK_FILE_SYSTEM.fullmatch(mount.kind) is not None
            kind = PathKind.NETWORK_SHARE if is_share else PathKind.USER_MOUNT
        elif is_system_path(real) or real in packaged:
            return PathKind.SYSTEM
        elif real in entries and entries[real].kind not in ("d", "l"):
            return PathKind.FILE if real == path and real in existing else PathKind.OTHER
        else:
            kind = PathKind.DIRECTORY if real in existing else PathKind.MISSING

        # A path is still a link here if resolving it has not reached an end, as in a loop of links.
        is_linked = real != path or (real in entries and entries[real].kind == "l")
        return PathKind.BEHIND_LINK if is_linked else kind

    return {path: classify(path) for path in paths}


def select_worth_moving(shell: Shell, read_only: Collection[str], root: str = "") -> dict[str, PathKind]:
    """Return those of the paths that pods only read which belong on the data disk. Raises Failed.

    These are the directories with files, and any file that is too large for the copy that k3s_files.py makes. A small
    file stays where it is, because an editor could not replace a mount point.
    """
    findings = inspect_paths(shell, read_only, root)
    sizes = stat_paths(shell, [f"{root}{path}" for path, kind in findings.items() if kind is PathKind.FILE])
    large = [path.removeprefix(root) for path, stat in sizes.items() if stat.size_bytes > MAX_READ_ONLY_BYTES]
    directories = [path for path, kind in findings.items() if kind is PathKind.DIRECTORY]
    filled = [path for path in directories if has_files(SudoRunner(shell), f"{root}{path}")]
    return {path: findings[path] for path in sorted([*filled, *large])}


def has_files(root: SudoRunner, directory: str) -> bool:
    command = ["find", directory, "-xdev", "-type", "f", "-print0", "-quit"]
    # find exits with 1 for a missing directory and for an unreachable share. Neither has files that a mount could hide.
    return checked.query(root, command, accept=checked.exit_codes(1)).stdout != ""


def explain_linked_paths(findings: Mapping[str, PathKind]) -> dict[str, str]:
    """Explain each path that depends on a symbolic link, unless the link is in a directory that moves."""
    moving = [path for path, finding in findings.items() if finding is PathKind.DIRECTORY]
    return {
        path: f"{path} depends on a symbolic link that a new OS would not have (use the real path as hostPath)"
        for path, finding in findings.items()
        if finding is PathKind.BEHIND_LINK and not is_below(path, moving)
    }


def _innermost_mount(path: str, mounts: Sequence[FstabEntry]) -> FstabEntry | None:
    above = [line for line in mounts if is_below(path, [line.place])]
    return max(above, key=lambda line: len(line.place), default=None)


def _resolve(
    shell: Shell, paths: Collection[str], root: str, mount_points: Sequence[str]
) -> tuple[dict[str, str], dict[str, _Entry]]:
    """Follow symbolic links within `root`. Return the real path of each path, and the entries that were seen.

    The VM cannot do this itself, because an absolute link on an old disk would lead into the running OS.
    """
    resolved = {path: path for path in paths}
    entries: dict[str, _Entry] = {}
    for _ in range(MAX_LINKS):
        open_paths = [path for path in resolved.values() if not is_system_path(path)]
        parts = {part for path in open_paths for part in with_parents(path) - {"/"}}
        entries |= _entries(shell, sorted(part for part in parts if not is_below(part, mount_points)), root)
        followed = {path: _follow_first_link(real, entries) for path, real in resolved.items()}
        if followed == resolved:
            break
        resolved = followed
    return resolved, entries


def _follow_first_link(path: str, entries: Mapping[str, _Entry]) -> str:
    """Return the path with its outermost symbolic link replaced by the link's target, or unchanged if it has none."""
    for part in sorted(with_parents(path), key=len):
        if part in entries and entries[part].kind == "l":
            target = posixpath.join(posixpath.dirname(part), entries[part].target)
            return canonicalize(target + path.removeprefix(part))
    return path


def _entries(shell: Shell, paths: Sequence[str], root: str) -> dict[str, _Entry]:
    """Return the directory entry of each of these paths that exists."""
    if not paths:
        return {}
    command = ["find", *(f"{root}{path}" for path in paths), "-maxdepth", "0", "-printf", r"%p\0%y\0%l\0"]
    result = checked.query(
        SudoRunner(shell),
        ["env", "LC_ALL=C", *command],
        _failure(shell),
        accept=checked.missing_paths,
        timeout_s=TIMEOUT_S,
    )

    # Each entry has three fields, and each field ends with a zero byte.
    fields = result.stdout.split("\0")[:-1]
    rows = zip(fields[0::3], fields[1::3], fields[2::3], strict=False)
    return {path.removeprefix(root): _Entry(kind, target) for path, kind, target in rows}


def _packaged(shell: Shell, directories: Collection[str], root: str) -> set[str]:
    """Return the paths that a package owns or has files in. dpkg may list /usr/lib/x as /lib/x.

    For an old disk, the packages of the running OS count too: a mount would hide their files, and the old disk's
    package database may be incomplete.
    """
    if not directories:
        return set()

    patterns = []
    for path in sorted(directories):
        unmerged = path.removeprefix("/usr")
        patterns += ["-e", unmerged if is_below(unmerged, MERGED_INTO_USR) else path]
    command = ["grep", "-rahF", "--include=*.list", *patterns, *sorted({PACKAGE_LISTS, f"{root}{PACKAGE_LISTS}"})]
    result = checked.query(
        SudoRunner(shell), command, _failure(shell), accept=checked.exit_codes(1), timeout_s=TIMEOUT_S
    )

    owned = {canonicalize(line) for line in result.stdout.split("\n") if line}
    return {path for path in directories if any(f"{owned_path}/".startswith(f"{path}/") for owned_path in owned)}


def _failure(shell: Shell) -> checked.BuildError:
    cure = run_hint("Check the VM for disk errors, then run again:", f"{shell.ssh_command} 'sudo dmesg | tail'")
    return checked.node_failed(f"{shell.where}: cannot examine the host paths of pods", cure)
