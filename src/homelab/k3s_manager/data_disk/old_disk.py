"""Fills the data disk from a VM's old OS disk, which is attached to the new OS.

Afterwards the data disk looks as if the old OS had used it. Nothing from the old OS is executed, and its disk is only
read.
"""

from __future__ import annotations

import logging
import posixpath
import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple
from uuid import uuid4

from homelab.clients.ssh.files import Sudo, get_text, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed, Refused
from homelab.guest.files.record_pod_mounts import POD_MOUNTS_FILE
from homelab.guest.files.select_home_files import to_lines, to_rsync_patterns
from homelab.guest.fstab import DATA, DATA_ID, FSTAB, LONGHORN, host_paths_in, lines_in, with_host_paths
from homelab.guest.host_path_rules import can_move, canonical, outermost
from homelab.guest.login import HOST_KEY
from homelab.guest.mounts import write_fstab
from homelab.guest.path_inspection import Finding, inspect_paths
from homelab.guest.paths import is_below, with_parents
from homelab.guest.user_data import os_scan, save, system_files
from homelab.guest.user_data.save import COPY
from homelab.k3s_manager.cluster.k3s_config import DATA_FOLDER
from homelab.k3s_manager.data_disk.host_paths import link_obstacles
from homelab.k3s_manager.data_disk.migrate import Mover, used_bytes
from homelab.k3s_manager.data_disk.mount import STEP_TIMEOUT_S, copying
from homelab.k3s_manager.service.download import BINARY
from homelab.model import KnownImage
from homelab.planning.data_disk import FOLDERS
from homelab.runtime import safe_json

logger = logging.getLogger(__name__)

SERIAL = "homelab-old"
"""The only way to identify the disk, because its labels and UUIDs may equal those of the new OS disk."""
OLD = "/run/homelab-old"
"""The mount point of the old OS disk."""
LOOKS = 30
"""How many times to look for its partitions, one second apart. They take about three seconds to appear."""
PLACES_OF_APPS = ("/var/lib/rook", "/var/openebs", "/var/www")
"""Well-known workload directories that are located among Ubuntu's own."""
NEW_ID = f"{COPY}/final"
"""Becomes the data disk's DATA_ID, which also records that the old OS has not run since the copy."""


class Contents(NamedTuple):
    """What is preserved from the old disk. All paths are as the old OS saw them."""

    folders: tuple[str, ...]
    """The directories of k3s."""
    host_paths: tuple[str, ...]
    """The directories of pods."""
    left_out: tuple[str, ...]
    """The parts of /home that its copy omits, because they are too large or are host paths."""
    size_bytes: int
    fstab: str
    host_key: str


def is_copied(shell: Shell) -> bool:
    """Check whether k3s may have run on the data disk, after which nothing may be copied to it. Raises HomelabError."""
    return get_text(shell, DATA_ID) is not None


def mount(shell: Shell, expected_path: str = DATA_FOLDER) -> None:
    """Mount the partition that contains `expected_path`, read-only. Raises NodeFailed.

    udev probes the partitions in parallel, so /boot may appear before the root partition.
    """
    root = Sudo(shell)
    reasons: dict[str, str] = {}
    root.run(["mkdir", "-p", OLD])
    for attempt in range(LOOKS):
        if attempt:
            root.run(["sleep", "1"])
        for device, kind in _partitions(root).items():
            if device not in reasons:
                reasons[device] = (
                    _try_mount(shell, device, expected_path) if kind == "ext4" else f"{device} holds {kind}"
                )
                if not reasons[device]:
                    return
    raise _unreadable_error("; ".join(reasons.values()) or "the VM sees no file system on it")


def _partitions(root: Sudo) -> dict[str, str]:
    """Return the file system type of each partition that udev has probed so far, by device."""
    disks = (row.split() for row in root.run(["lsblk", "-dnpo", "NAME,SERIAL"]).stdout.splitlines())
    if not (disk := next((row[0] for row in disks if row[1:] == [SERIAL]), "")):
        return {}
    rows = (row.split() for row in root.run(["lsblk", "-rnpo", "NAME,FSTYPE", disk]).stdout.splitlines())
    return {row[0]: row[1] for row in rows if len(row) == 2}


def _try_mount(shell: Shell, device: str, expected_path: str) -> str:
    """Mount the partition and return "" if it contains `expected_path`. Otherwise return why it cannot be used."""
    root = Sudo(shell)
    if (mounted := root.run(["mount", "-o", "ro", device, OLD], timeout_s=STEP_TIMEOUT_S)).exit_code:
        return mounted.stderr.strip().partition("\n")[0] or f"{device} cannot be mounted"
    if root.run(["ls", "-d", f"{OLD}{expected_path}"]).exit_code:
        unmount(shell)
        return f"{device} has no {expected_path}"
    return ""


def unmount(shell: Shell) -> None:
    """Unmount the old disk. Raises NodeFailed on failure, because Proxmox would detach it even while it is mounted."""
    if (result := Sudo(shell).run(["umount", OLD], timeout_s=STEP_TIMEOUT_S)).exit_code:
        raise _unreadable_error(result.stderr.strip()[-300:])


def contents(shell: Shell, host_paths: Collection[str] | None) -> Contents:
    """Return what to copy from the mounted disk. Raises HomelabError, including if pod data cannot be preserved.

    `host_paths` are the directories that pods use. If the cluster cannot list them, pass None, and every directory that
    is not part of Ubuntu counts.
    """
    fstab = get_text(shell, f"{OLD}{FSTAB}") or ""
    if mounted := [line.place for line in lines_in(fstab) if line.place in FOLDERS and line.place != LONGHORN]:
        raise _unreadable_error(f"{' and '.join(mounted)} is mounted from another disk there")
    large = os_scan.find_too_large_in_home(shell, OLD)
    if host_paths is None:
        host_paths = _guess_host_paths(shell, large)
    return _collect_contents(shell, fstab, FOLDERS, host_paths, large)


def contents_beside_data_disk(
    shell: Shell, host_paths: Collection[str] | None, already_moved: Collection[str]
) -> Contents:
    """Return what to copy from the disk of an OS that already had a data disk. See `contents`.

    `already_moved` are host paths that are known to be on the data disk. What the old disk has at those paths is
    outdated and is never copied.
    """
    fstab = get_text(shell, f"{OLD}{FSTAB}") or ""
    if all(line.place != DATA for line in lines_in(fstab)):
        raise _unreadable_error(f"its {FSTAB} does not name the data disk")
    moved = {*already_moved, *host_paths_in(fstab)}
    candidates = _guess_host_paths(shell, (), moved) if host_paths is None else host_paths
    candidates = [candidate for candidate in candidates if not is_below(candidate, moved)]
    result = _collect_contents(shell, fstab, (), candidates, os_scan.find_too_large_in_home(shell, OLD))
    if overlapping := [parent for parent in result.host_paths if any(is_below(path, [parent]) for path in moved)]:
        raise _unreadable_error(f"a part of {overlapping[0]} is on the data disk already")
    return result


def _collect_contents(
    shell: Shell, fstab: str, k3s_dirs: Sequence[str], candidates: Collection[str], large: Sequence[str]
) -> Contents:
    kinds = _file_types(Sudo(shell), k3s_dirs)
    findings = inspect_paths(shell, candidates, OLD)
    blockers = [f"{path} is a {kind}" for path, kind in kinds.items() if kind != "directory"]
    blockers += link_obstacles(findings)
    if blockers:
        raise _unreadable_error("; ".join(blockers))
    existing_dirs = tuple(directory for directory in k3s_dirs if directory in kinds)
    pod_dirs = outermost(path for path, finding in findings.items() if finding is Finding.DIRECTORY)
    moved_from_home = [path for path in (*pod_dirs, *host_paths_in(fstab)) if path.startswith("/home/")]
    left_out = tuple(dict.fromkeys((*large, *moved_from_home)))
    sources = [f"{OLD}{path}" for path in (*existing_dirs, *pod_dirs)]
    size_bytes = used_bytes(shell, sources) if sources else 0
    host_key = (get_text(shell, f"{OLD}{HOST_KEY}") or "").strip()
    return Contents(existing_dirs, pod_dirs, left_out, size_bytes, fstab, host_key)


def _guess_host_paths(shell: Shell, large: Collection[str], moved: Collection[str] = ()) -> list[str]:
    """Return the directories that count as workload data while the cluster is unreachable.

    These are the saved host paths of pods, and the directories with files that are at the top level, in /root, in
    PLACES_OF_APPS, or too `large` for the copy of /home. One that holds any of the `moved` is never returned.
    """
    root = Sudo(shell)

    def children(path: str) -> list[str]:
        command = ["find", f"{OLD}{path}", "-mindepth", "1", "-maxdepth", "1", "-type", "d", "-print0"]
        return [child.removeprefix(OLD) for child in _read(root, command).split("\0")[:-1]]

    def exclude_moved(paths: Collection[str]) -> Iterator[str]:
        for path in paths:
            if not can_move(canonical(path)) or is_below(path, (*FOLDERS, *moved)):
                continue
            if any(is_below(moved_path, [path]) for moved_path in moved):
                yield from exclude_moved(children(path))
            else:
                yield path

    listed = (*children(""), *children("/root"), *PLACES_OF_APPS, *large)
    guesses = list(exclude_moved([path for path in listed if not posixpath.basename(path).startswith(".")]))
    saved = list(exclude_moved(_saved_pod_mounts(shell)))
    findings = inspect_paths(shell, {*guesses, *saved}, OLD)
    # A package in /opt must not keep its neighbours from moving.
    shared = [path for path in guesses if findings[path] is Finding.SYSTEM]
    findings |= inspect_paths(shell, list(exclude_moved([child for path in shared for child in children(path)])), OLD)
    directories = (path for path, finding in findings.items() if finding is Finding.DIRECTORY)
    first_file = ("-xdev", "-type", "f", "-print0", "-quit")
    return [path for path in directories if path in saved or _read(root, ["find", f"{OLD}{path}", *first_file])]


def _saved_pod_mounts(shell: Shell) -> list[str]:
    """Return the paths in POD_MOUNTS_FILE. VMs of earlier versions have no such file, and a crash can damage it."""
    try:
        paths = safe_json.read(get_text(shell, POD_MOUNTS_FILE) or "[]")
    except ValueError:
        return []
    if not isinstance(paths, list):
        return []
    return [canonical(path) for path in paths if isinstance(path, str) and path.startswith("/")]


def _file_types(root: Sudo, paths: Sequence[str]) -> dict[str, str]:
    """Return the file type of each of these paths and their parents that exists.

    A link would point outside the disk.
    """
    candidates = sorted({f"{OLD}{part}" for path in paths for part in with_parents(path) - {"/"}})
    rows = _read(root, ["stat", "-c", "%n %F", *candidates]).splitlines() if candidates else []
    return dict(row.removeprefix(OLD).partition(" ")[::2] for row in rows)


def _read(root: Sudo, argv: Sequence[str]) -> str:
    """Run a command and return its output. Any error except a missing file means disk damage and raises NodeFailed."""
    result = root.run(argv, timeout_s=STEP_TIMEOUT_S)
    errors = [line for line in result.stderr.splitlines() if "No such file" not in line]
    if result.exit_code and (errors or not result.stderr):
        raise _unreadable_error(errors[0] if errors else f"{argv[0]}: exit code {result.exit_code}")
    return result.stdout


def copy(shell: Shell, mover: Mover, to_copy: Contents, now: float, image: KnownImage | None) -> None:
    """Copy to the data disk. The copy is unused until it is committed, so this can be repeated. Raises HomelabError.

    The records that list the copy's contents are written last, because an OS ignores hostPath directories without them.
    The disk is also scanned for changes that are not copied. `image` is the one that its OS was created from.
    """
    root = Sudo(shell)
    on_disk = {*to_copy.host_paths, *host_paths_in(to_copy.fstab)}
    not_copied = to_rsync_patterns(to_copy.left_out)
    put_short_files(root, {f"{COPY}/not-copied": not_copied, **system_files.SCRIPTS})
    mover.run_all(list(_copy_commands(to_copy)), to_copy.size_bytes)
    write_fstab(shell, with_host_paths(to_copy.fstab, to_copy.host_paths), f"{COPY}/fstab", like=f"{OLD}{FSTAB}")
    records = {
        f"{COPY}/left-out": to_lines(path for path in to_copy.left_out if path not in on_disk),
        f"{COPY}/saved-at": f"{int(now)}\n",
        NEW_ID: uuid4().hex,
    }
    put_short_files(root, records)
    try:
        os_scan.scan_mounted_os(shell, OLD, image, on_disk, now)
    except Refused as error:  # the result of the rebuild then says that the changes are unknown
        logger.warning("%s: %s", shell.where, error)


def _copy_commands(to_copy: Contents) -> Iterator[str]:
    yield from map(shlex.join, copying((*to_copy.folders, *to_copy.host_paths), below=OLD))
    yield shlex.join([*save.RSYNC, f"--exclude-from={COPY}/not-copied", f"{OLD}/home", f"{COPY}/"])
    if to_copy.folders:  # otherwise k3s is already on the data disk
        yield f"cp -p {OLD}{BINARY} {DATA}/k3s"
    yield shlex.join(system_files.save_command(OLD))
    yield f"sync -f {DATA}"


def complete(shell: Shell) -> None:
    """Commit the copy, so that the next login mounts it and restores k3s on this OS. Raises NodeFailed."""
    root = Sudo(shell)
    sync = ["sync", "-f", NEW_ID]
    for argv in (["cp", NEW_ID, f"{DATA_ID}.new"], sync, ["mv", f"{DATA_ID}.new", DATA_ID], sync):
        if (result := root.run(argv, timeout_s=STEP_TIMEOUT_S)).exit_code:
            raise NodeFailed("its data disk takes nothing", result.stderr.strip()[-300:], "run again")


def _unreadable_error(why: str) -> NodeFailed:
    cure = "repair the old system in Proxmox' console, or restore the VM from a backup"
    return NodeFailed("its k3s data cannot be read from the old disk", why, cure)
