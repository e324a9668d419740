"""Reads the disk of a VM's old system, which is plugged into its new one, and fills the data disk from it.

The data disk is then as if the old system had used it. Nothing of that system is run, and its disk is only read.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple
from uuid import uuid4

from homelab.data_disk import FOLDERS
from homelab.errors import NodeFailed
from homelab.k3s_manager.bound_data import is_owners
from homelab.k3s_manager.flags import DATA_FOLDER
from homelab.k3s_manager.member_data import belongings_copy, owner_mounts, system_files
from homelab.k3s_manager.member_data.belongings_copy import COPY
from homelab.k3s_manager.member_data.fstab import (
    DATA,
    DATA_ID,
    FSTAB,
    LONGHORN,
    host_paths_in,
    lines_in,
    with_host_paths,
)
from homelab.k3s_manager.member_data.mounting import STEP_TIMEOUT_S, copying
from homelab.k3s_manager.member_data.moving import Mover, used_bytes
from homelab.k3s_manager.paths import is_below, with_parents
from homelab.k3s_manager.versions.downloads import BINARY
from homelab.remote.files import Sudo, get_text, put_short_files
from homelab.remote.ssh import Shell
from homelab.ubuntu.login import HOST_KEY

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
    root, fstab = Sudo(shell), get_text(shell, f"{OLD}{FSTAB}") or ""
    if mounted := [line.place for line in lines_in(fstab) if line.place in FOLDERS and line.place != LONGHORN]:
        raise _unreadable(f"{' and '.join(mounted)} is mounted from another disk there")
    large = belongings_copy.too_large(root, OLD)
    return _found(shell, fstab, FOLDERS, _owners_folders(root, large) if host_paths is None else host_paths, large)


def contents_beside_data_disk(shell: Shell, host_paths: Collection[str] | None, noted: Collection[str]) -> Contents:
    """As `contents`, of a system that had a data disk. `noted` are folders of pods that are known to be there.

    What the old disk has beneath those is an older state, and never copied.
    """
    root, fstab = Sudo(shell), get_text(shell, f"{OLD}{FSTAB}") or ""
    if all(line.place != DATA for line in lines_in(fstab)):
        raise _unreadable(f"its {FSTAB} does not name the data disk")
    moved = {*noted, *host_paths_in(fstab)}
    wanted = _owners_folders(root, (), moved) if host_paths is None else host_paths
    wanted = [one for one in wanted if not is_below(one, moved)]
    if around := [one for one in wanted if any(is_below(path, [one]) for path in moved)]:
        raise _unreadable(f"a part of {around[0]} is on the data disk already")
    return _found(shell, fstab, (), wanted, belongings_copy.too_large(root, OLD))


def _found(shell: Shell, fstab: str, of_k3s: Sequence[str], wanted: Collection[str], large: Sequence[str]) -> Contents:
    mounts = {line.place for line in owner_mounts.owners_lines(fstab)}
    kinds = _kinds(Sudo(shell), [*of_k3s, *(one for one in wanted if not with_parents(one) & mounts)])
    if others := [f"{path} is a {kind}" for path, kind in kinds.items() if kind != "directory"]:
        raise _unreadable("; ".join(others))
    folders, of_pods = (tuple(one for one in paths if one in kinds) for paths in (of_k3s, sorted(wanted)))
    left_out = tuple(
        dict.fromkeys((*large, *(one for one in (*of_pods, *host_paths_in(fstab)) if one.startswith("/home/"))))
    )
    size_bytes = used_bytes(shell, [f"{OLD}{one}" for one in (*folders, *of_pods)]) if folders or of_pods else 0
    return Contents(folders, of_pods, left_out, size_bytes, fstab, (get_text(shell, f"{OLD}{HOST_KEY}") or "").strip())


def _owners_folders(root: Sudo, large: Collection[str], moved: Collection[str] = ()) -> list[str]:
    """Those with files at the top, in /root and in PLACES_OF_APPS, and those too large to come along with /home.

    Of a folder that holds one of the `moved`, the others in it count one by one.
    """
    opened = {"/", "/root"} | {
        above for one in moved for above in with_parents(one) - {one} if not is_below(one, ["/home"])
    }
    listed = ((top.rstrip("/"), _read(root, ["ls", "-A", f"{OLD}{top}".rstrip("/")])) for top in sorted(opened))
    names = [f"{top}/{name}" for top, text in listed for name in text.splitlines()]
    wanted = [path for path in (*PLACES_OF_APPS, *filter(is_owners, (*names, *large))) if path not in opened]
    kinds = _kinds(root, wanted)
    folders = (path for path in wanted if kinds.get(path) == "directory")
    return [one for one in folders if _read(root, ["find", f"{OLD}{one}", "-xdev", "-type", "f", "-print0", "-quit"])]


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


def copy(shell: Shell, mover: Mover, found: Contents, now: float) -> None:
    """Copy to the data disk, which does not count until `complete`. Can be repeated. Raises HomelabError.

    The records that name what is there are written last: without them, a system ignores the folders of pods.
    """
    root, on_disk = Sudo(shell), {*found.host_paths, *host_paths_in(found.fstab)}
    not_copied = "".join(f"{path}\n" for path in found.left_out)
    put_short_files(root, {f"{COPY}/not-copied": not_copied, **system_files.SCRIPTS})
    mover.run_all(list(_commands(found)), found.size_bytes)
    records = {
        f"{COPY}/fstab": with_host_paths(found.fstab, found.host_paths),
        f"{COPY}/left-out": "".join(f"{path}\n" for path in found.left_out if path not in on_disk),
        f"{COPY}/saved-at": f"{now:.0f}\n",
        NEW_ID: uuid4().hex,
    }
    put_short_files(root, records)


def _commands(found: Contents) -> Iterator[str]:
    yield from map(shlex.join, copying((*found.folders, *found.host_paths), below=OLD))
    yield shlex.join([*belongings_copy.RSYNC, f"--exclude-from={COPY}/not-copied", f"{OLD}/home", f"{COPY}/"])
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
