"""Reads the disk of a VM's old system, which is plugged into its new one, and fills the data disk from it.

The data disk is then as if the old system had used it. Nothing of that system is run, and its disk is only read.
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
"""By this alone the disk is found: its labels and UUIDs may be those of the new system's disk."""
OLD = "/run/homelab-old"
"""Where it is mounted."""
LOOKS = 30
"""How often its partitions are looked for, a second apart; they take about three."""
PLACES_OF_APPS = ("/var/lib/rook", "/var/openebs", "/var/www")
"""Folders of pods that lie among those of Ubuntu."""
NEW_ID = f"{COPY}/final"
"""Becomes the data disk's DATA_ID, which also says that the old system has not run since the copy."""


class Contents(NamedTuple):
    """What comes along of the old disk, by the paths that it has in the old system.

    `folders` are those of k3s, `host_paths` those of pods. `left_out` is what is too large in /home.
    """

    folders: tuple[str, ...]
    host_paths: tuple[str, ...]
    left_out: tuple[str, ...]
    size_bytes: int
    fstab: str
    host_key: str


def is_copied(shell: Shell) -> bool:
    """May k3s have run on the data disk? Then nothing is copied to it any more. Raises HomelabError."""
    return get_text(shell, DATA_ID) is not None


def mount(shell: Shell, sign: str = DATA_FOLDER) -> None:
    """Mount the partition that has the path `sign`, read-only. Raises NodeFailed.

    udev probes the partitions side by side, and may know /boot before the root partition.
    """
    root = Sudo(shell)
    reasons: dict[str, str] = {}
    root.run(["mkdir", "-p", OLD])
    for look in range(LOOKS):
        if look:
            root.run(["sleep", "1"])
        for device, kind in _partitions(root).items():
            if device not in reasons:
                reasons[device] = _try_mount(shell, device, sign) if kind == "ext4" else f"{device} holds {kind}"
                if not reasons[device]:
                    return
    raise _unreadable("; ".join(reasons.values()) or "the VM sees no file system on it")


def _partitions(root: Sudo) -> dict[str, str]:
    """What they hold, by their devices, as far as udev knows it yet."""
    disks = (row.split() for row in root.run(["lsblk", "-dnpo", "NAME,SERIAL"]).stdout.splitlines())
    if not (disk := next((row[0] for row in disks if row[1:] == [SERIAL]), "")):
        return {}
    rows = (row.split() for row in root.run(["lsblk", "-rnpo", "NAME,FSTYPE", disk]).stdout.splitlines())
    return {row[0]: row[1] for row in rows if len(row) == 2}


def _try_mount(shell: Shell, device: str, sign: str) -> str:
    """Leave the partition mounted if it has the path `sign`; else return why not."""
    root = Sudo(shell)
    if (mounted := root.run(["mount", "-o", "ro", device, OLD], timeout_s=STEP_TIMEOUT_S)).exit_code:
        return mounted.stderr.strip().partition("\n")[0] or f"{device} cannot be mounted"
    if root.run(["ls", "-d", f"{OLD}{sign}"]).exit_code:
        unmount(shell)
        return f"{device} has no {sign}"
    return ""


def unmount(shell: Shell) -> None:
    """Raises NodeFailed: Proxmox would unplug a disk that is mounted without asking."""
    if (result := Sudo(shell).run(["umount", OLD], timeout_s=STEP_TIMEOUT_S)).exit_code:
        raise _unreadable(result.stderr.strip()[-300:])


def contents(shell: Shell, host_paths: Collection[str] | None) -> Contents:
    """Look at the disk that is mounted. Raises HomelabError, also if not all that pods use can come along.

    `host_paths` are the folders of pods. None: the cluster cannot tell, so that all count that are not Ubuntu's own.
    """
    fstab = get_text(shell, f"{OLD}{FSTAB}") or ""
    if mounted := [line.place for line in lines_in(fstab) if line.place in FOLDERS and line.place != LONGHORN]:
        raise _unreadable(f"{' and '.join(mounted)} is mounted from another disk there")
    large = os_scan.find_too_large_in_home(shell, OLD)
    return _found(shell, fstab, FOLDERS, _presumed_folders(shell, large) if host_paths is None else host_paths, large)


def contents_beside_data_disk(shell: Shell, host_paths: Collection[str] | None, noted: Collection[str]) -> Contents:
    """As `contents`, of a system that had a data disk. `noted` are folders of pods that are known to be there.

    What the old disk has beneath those is an older state, and never copied.
    """
    fstab = get_text(shell, f"{OLD}{FSTAB}") or ""
    if all(line.place != DATA for line in lines_in(fstab)):
        raise _unreadable(f"its {FSTAB} does not name the data disk")
    moved = {*noted, *host_paths_in(fstab)}
    wanted = _presumed_folders(shell, (), moved) if host_paths is None else host_paths
    wanted = [one for one in wanted if not is_below(one, moved)]
    found = _found(shell, fstab, (), wanted, os_scan.find_too_large_in_home(shell, OLD))
    if around := [one for one in found.host_paths if any(is_below(path, [one]) for path in moved)]:
        raise _unreadable(f"a part of {around[0]} is on the data disk already")
    return found


def _found(shell: Shell, fstab: str, of_k3s: Sequence[str], wanted: Collection[str], large: Sequence[str]) -> Contents:
    kinds = _kinds(Sudo(shell), of_k3s)
    findings = inspect_paths(shell, wanted, OLD)
    obstacles = [f"{path} is a {kind}" for path, kind in kinds.items() if kind != "directory"]
    obstacles += link_obstacles(findings)
    if obstacles:
        raise _unreadable("; ".join(obstacles))
    folders = tuple(one for one in of_k3s if one in kinds)
    of_pods = outermost(path for path, found in findings.items() if found is Finding.DIRECTORY)
    left_out = tuple(
        dict.fromkeys((*large, *(one for one in (*of_pods, *host_paths_in(fstab)) if one.startswith("/home/"))))
    )
    size_bytes = used_bytes(shell, [f"{OLD}{one}" for one in (*folders, *of_pods)]) if folders or of_pods else 0
    return Contents(folders, of_pods, left_out, size_bytes, fstab, (get_text(shell, f"{OLD}{HOST_KEY}") or "").strip())


def _presumed_folders(shell: Shell, large: Collection[str], moved: Collection[str] = ()) -> list[str]:
    """Return the directories that count as workload data while the cluster is unreachable.

    These are the saved host paths of pods, and the directories with files that are at the top level, in /root, in
    PLACES_OF_APPS, or too `large` for the copy of /home. One that holds any of the `moved` is never returned.
    """
    root = Sudo(shell)

    def children(path: str) -> list[str]:
        command = ["find", f"{OLD}{path}", "-mindepth", "1", "-maxdepth", "1", "-type", "d", "-print0"]
        return [one.removeprefix(OLD) for one in _read(root, command).split("\0")[:-1]]

    def around_moved(paths: Collection[str]) -> Iterator[str]:
        for path in paths:
            if not can_move(canonical(path)) or is_below(path, (*FOLDERS, *moved)):
                continue
            if any(is_below(one, [path]) for one in moved):
                yield from around_moved(children(path))
            else:
                yield path

    listed = (*children(""), *children("/root"), *PLACES_OF_APPS, *large)
    guesses = list(around_moved([path for path in listed if not posixpath.basename(path).startswith(".")]))
    saved = list(around_moved(_saved_pod_mounts(shell)))
    findings = inspect_paths(shell, {*guesses, *saved}, OLD)
    # A package in /opt must not keep its neighbours from moving.
    shared = [path for path in guesses if findings[path] is Finding.SYSTEM]
    findings |= inspect_paths(shell, list(around_moved([one for path in shared for one in children(path)])), OLD)
    directories = (path for path, found in findings.items() if found is Finding.DIRECTORY)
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


def _kinds(root: Sudo, paths: Sequence[str]) -> dict[str, str]:
    """What stat calls those of these paths, and of the folders above them, that are there. A link would lead out."""
    asked = sorted({f"{OLD}{one}" for path in paths for one in with_parents(path) - {"/"}})
    rows = _read(root, ["stat", "-c", "%n %F", *asked]).splitlines() if asked else []
    return dict(row.removeprefix(OLD).partition(" ")[::2] for row in rows)


def _read(root: Sudo, words: Sequence[str]) -> str:
    """What a command prints. Raises NodeFailed at any complaint but that of a missing file: the disk is damaged."""
    result = root.run(words, timeout_s=STEP_TIMEOUT_S)
    complaints = [line for line in result.stderr.splitlines() if "No such file" not in line]
    if result.exit_code and (complaints or not result.stderr):
        raise _unreadable(complaints[0] if complaints else f"{words[0]}: exit code {result.exit_code}")
    return result.stdout


def copy(shell: Shell, mover: Mover, found: Contents, now: float, image: KnownImage | None) -> None:
    """Copy to the data disk, which does not count until `complete`. Can be repeated. Raises HomelabError.

    The records that name what is there are written last: without them, a system ignores the folders of pods.
    The disk is also scanned for what is not copied. `image` is the one that its OS was made from.
    """
    root = Sudo(shell)
    on_disk = {*found.host_paths, *host_paths_in(found.fstab)}
    not_copied = to_rsync_patterns(found.left_out)
    put_short_files(root, {f"{COPY}/not-copied": not_copied, **system_files.SCRIPTS})
    mover.run_all(list(_commands(found)), found.size_bytes)
    write_fstab(shell, with_host_paths(found.fstab, found.host_paths), f"{COPY}/fstab", like=f"{OLD}{FSTAB}")
    records = {
        f"{COPY}/left-out": to_lines(path for path in found.left_out if path not in on_disk),
        f"{COPY}/saved-at": f"{int(now)}\n",
        NEW_ID: uuid4().hex,
    }
    put_short_files(root, records)
    try:
        os_scan.scan_mounted_os(shell, OLD, image, on_disk, now)
    except Refused as error:  # the result of the rebuild then says that the changes are unknown
        logger.warning("%s: %s", shell.where, error)


def _commands(found: Contents) -> Iterator[str]:
    yield from map(shlex.join, copying((*found.folders, *found.host_paths), below=OLD))
    yield shlex.join([*save.RSYNC, f"--exclude-from={COPY}/not-copied", f"{OLD}/home", f"{COPY}/"])
    if found.folders:  # else the data disk has k3s already
        yield f"cp -p {OLD}{BINARY} {DATA}/k3s"
    yield shlex.join(system_files.save_command(OLD))
    yield f"sync -f {DATA}"


def complete(shell: Shell) -> None:
    """Have the copy count: the next login mounts it, and gives this system its k3s. Raises NodeFailed."""
    root = Sudo(shell)
    sync = ["sync", "-f", NEW_ID]
    for words in (["cp", NEW_ID, f"{DATA_ID}.new"], sync, ["mv", f"{DATA_ID}.new", DATA_ID], sync):
        if (result := root.run(words, timeout_s=STEP_TIMEOUT_S)).exit_code:
            raise NodeFailed("its data disk takes nothing", result.stderr.strip()[-300:], "run again")


def _unreadable(why: str) -> NodeFailed:
    cure = "repair the old system in Proxmox' console, or restore the VM from a backup"
    return NodeFailed("its k3s data cannot be read from the old disk", why, cure)
