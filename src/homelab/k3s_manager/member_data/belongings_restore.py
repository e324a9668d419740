"""Gives a VM's system the mounts and the files in /home that its last one had, and tells what stays behind."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab import json_text
from homelab.data_disk import FOLDERS, HOME_LIMITS
from homelab.k3s_manager.member_data import owner_mounts
from homelab.k3s_manager.member_data.belongings_copy import COPY, SAVE_TIMEOUT_S, too_large
from homelab.k3s_manager.member_data.fstab import (
    DATA,
    DATA_ID,
    FSTAB,
    LONGHORN,
    folders_in,
    host_paths_in,
    misplaced_host_paths,
    with_host_paths,
)
from homelab.k3s_manager.member_data.mount_table import (
    mounted_devices,
    restrict_fstab,
    warn_of_removed_mount,
    write_fstab,
)
from homelab.k3s_manager.paths import is_below
from homelab.model import NodePlan, Outcome, Status
from homelab.program import command
from homelab.remote.files import Sudo, get_text, put_short_files
from homelab.remote.ssh import Shell
from homelab.state.notes import stamp
from homelab.ubuntu.login import InstallPackage

RESULT_FILE = "/var/lib/homelab/belongings.json"
"""Holds a Restored, since the run that reports it may be a later one."""
MOUNT_TIMEOUT_S = 100
"""More than systemd's own 90 s for a share that does not answer."""
UNREADABLE = "/home/"
"""Among the paths that are left out: the copy has failed for some files."""
ROOM_TO_SPARE = 2
"""So many times the size of the copy has to be free on the system disk."""


class Restored(NamedTuple):
    """What a system has got of the one before it.

    `saved_at` is the Unix time of the copy, None without one; `is_final`: that system has not run since. `came` are
    mounts and /home. `not_mounted` has the reasons by place. `left_out` are paths. `beside` are files of the copy that
    have got another name.
    """

    saved_at: float | None = None
    is_final: bool = False
    came: tuple[str, ...] = ()
    not_mounted: Mapping[str, str] = {}
    left_out: tuple[str, ...] = ()
    beside: tuple[str, ...] = ()


def restore_belongings(shell: Shell, install: InstallPackage) -> None:
    """Put in place what the copy on the data disk has. Can be repeated until that is used in this system.

    What cannot be restored is only noted. Raises HomelabError if the VM does not answer, or its disk takes nothing.
    """
    root, result = Sudo(shell), Restored()
    saved_at = (get_text(shell, f"{COPY}/saved-at") or "").strip()
    if saved_at.isdigit():
        is_final = root.run(["cmp", "-s", f"{COPY}/final", DATA_ID]).exit_code == 0
        result = _restore_home(shell, Restored(float(saved_at), is_final))  # first: it may have a share's credentials
    result = _restore_mounts(shell, install, result)
    put_short_files(root, {RESULT_FILE: json.dumps(result._asdict())})


# --- /home ------------------------------------------------------------------------------------------------------------


def _restore_home(shell: Shell, result: Restored) -> Restored:
    """Copy what this system lacks. A system that `undo` brings back also gets newer files, and keeps its own beside."""
    root, saved = Sudo(shell), f"{COPY}/home"
    suffix = f".homelab-{stamp(result.saved_at or 0).replace(':', '')}"
    result = result._replace(left_out=tuple(root.run(["cat", f"{COPY}/left-out"]).stdout.splitlines()))
    if not _has_room(root, saved):
        return result._replace(left_out=("/home",))
    # files such as .profile are never replaced, nor the modes of folders: either can keep everybody from logging in
    own = _found(root, "/home", "-mindepth", "2", "-maxdepth", "2", "-type", "f", "-name", ".*")
    differing = [path for path in own if root.run(["cmp", "-s", f"{COPY}{path}", path]).exit_code == 1]
    commands = [
        ["rsync", "-aHAXSx", "--existing", "--include=*/", "--exclude=*", "/home/", f"{saved}/"],
        *(["cp", "-p", f"{COPY}{path}", f"{path}{suffix}"] for path in differing),
        [
            *("rsync", "-aHAXSx", "--update", "--backup", f"--suffix={suffix}"),
            *(f"--exclude={path.removeprefix('/home')}" for path in differing),
            *(f"{saved}/", "/home/"),
        ],
    ]
    if any(root.run(words, timeout_s=SAVE_TIMEOUT_S).exit_code for words in commands):
        return result._replace(left_out=(UNREADABLE,))
    has_files = _found(root, saved, "-type", "f", "!", "-path", f"{saved}/*/.*", last="-quit")
    beside = tuple(f"{path}{suffix}" for path in differing)
    return result._replace(came=("/home",) if has_files else (), beside=beside)


def _has_room(root: Sudo, saved: str) -> bool:
    """False too if there is no such folder."""
    size = root.run(["du", "-sxB1", saved], timeout_s=SAVE_TIMEOUT_S).stdout.partition("\t")[0]
    free = root.run(["df", "-B1", "--output=avail", "/home"]).stdout.strip().rpartition("\n")[2].strip()
    return size.isdigit() and free.isdigit() and int(size) * ROOM_TO_SPARE < int(free)


def _found(root: Sudo, folder: str, *tests: str, last: str = "") -> list[str]:
    listed = root.run(["find", folder, "-xdev", *tests, "-print0", *filter(None, [last])], timeout_s=SAVE_TIMEOUT_S)
    return listed.stdout.split("\0")[:-1]


# --- mounts -----------------------------------------------------------------------------------------------------------


def _restore_mounts(shell: Shell, install: InstallPackage, result: Restored) -> Restored:
    root, saved = Sudo(shell), get_text(shell, f"{COPY}/fstab") or ""
    if saved:  # before any line with a password is written
        restrict_fstab(shell, like=f"{COPY}/fstab")
    for path in misplaced_host_paths(saved):
        warn_of_removed_mount(shell, path)
    if host_paths := host_paths_in(saved):  # they are mounted with the folders of k3s
        write_fstab(shell, with_host_paths(get_text(shell, FSTAB) or "", host_paths))
        result = result._replace(came=(*host_paths, *result.came))
    theirs = {line.place for line in owner_mounts.owners_lines(saved)}
    if not theirs:
        return result
    rows = (row.split() for row in root.run(["cat", f"{COPY}/uuids"]).stdout.splitlines())
    fstab = get_text(shell, FSTAB) or ""
    lines = owner_mounts.missing_lines(saved, fstab, {row[0]: row[1] for row in rows if len(row) == 2})
    mounts = list(owner_mounts.checked(root, lines, install))
    if mounts:
        fstab = owner_mounts.with_mounts(fstab, mounts)
        write_fstab(shell, fstab)
    devices = mounted_devices(shell)
    if LONGHORN not in folders_in(fstab) and devices.get(LONGHORN) == devices.get(DATA):
        root.run(["umount", LONGHORN])  # an earlier system has mounted it at its boot
    wanted = (line for line in owner_mounts.owners_lines(fstab) if line.kind != "swap" and not line.has("noauto"))
    places = [line.place for line in wanted if line.place in theirs]
    root.run(["systemctl", "daemon-reload"], timeout_s=MOUNT_TIMEOUT_S)
    if places:
        root.run(["timeout", str(MOUNT_TIMEOUT_S), "systemctl", "start", *places], timeout_s=MOUNT_TIMEOUT_S + 30)
    devices = mounted_devices(shell)
    comments = {one.line.place: f"{one.obstacle}, so its line is a comment" for one in mounts if one.obstacle}
    failed = {place: "the mount has failed" for place in places if place not in devices}
    came = tuple(place for place in places if place in devices)
    return result._replace(came=(*came, *result.came), not_mounted=comments | failed)


# --- the report -------------------------------------------------------------------------------------------------------


def restored_in(shell: Shell) -> Restored:
    """Nothing if the system has no data disk or is the first on it, or if the file is damaged. Raises HomelabError."""
    try:
        return Restored(**json_text.read(get_text(shell, RESULT_FILE) or ""))
    except (ValueError, TypeError):
        return Restored()


def missing_mounts(shell: Shell, folders: Collection[str]) -> dict[str, str]:
    """The mounts that have not come along and hold one of these folders or a part of it, each with the reason."""

    def is_needed(place: str) -> bool:
        return is_below(place, folders) or any(is_below(one, [place]) for one in folders)

    on_data_disk = set(FOLDERS) - {LONGHORN}
    left = restored_in(shell).not_mounted
    needed = [place for place in left if place not in on_data_disk and is_needed(place)]
    devices = mounted_devices(shell) if needed else {}  # the owner may have mounted it since
    return {place: left[place] for place in needed if devices.get(place) in (None, devices.get(DATA))}


def outcomes(node: NodePlan, result: Restored, *, has_old_disk: bool) -> Iterator[Outcome]:
    """What has come along, and what has not, with the command that fetches it from the other system."""
    name, title = node.config.vm_name, node.facts.vm_title
    as_of = "" if result.is_final or result.saved_at is None else f" as of {stamp(result.saved_at)}"
    beside = f"settings that differ from its own are in {', '.join(result.beside)}" if result.beside else ""
    if result.came or result.beside:
        what = f"{title} has brought along {', '.join(result.came) or '/home'}{as_of}"
        yield Outcome(node.name, Status.OK, what, beside)
    for place, why in result.not_mounted.items():
        cure = f"put that right in the VM, and its line in {FSTAB}; then: {command('ssh', name, 'sudo mount -a')}"
        yield Outcome(node.name, Status.SKIPPED, f"{title} does not mount {place}", why, cure)
    left = list(_left_behind(result))
    if left and has_old_disk:
        what, why = (" and ".join(texts) for texts in zip(*(one[:2] for one in left), strict=True))
        undo = command("undo", name, "--yes")
        cure = f"to fetch that, with two restarts: {undo} && {_fetching(name, left[-1].paths)} && {undo}"
        yield Outcome(node.name, Status.SKIPPED, f"{title} has left {what} on its other system disk", why, cure)


def left_on_unused_disk(node: NodePlan, result: Restored, volume: str) -> Iterator[Outcome]:
    """What has stayed on the disk of a system that cannot be booted again."""
    vm = node.facts.found
    for left in _left_behind(result):
        cure = f"to read that in another VM, on {vm.node}: qm disk move {vm.vmid} unusedN --target-vmid OTHER"
        yield Outcome(node.name, Status.SKIPPED, f"{vm.title} has left {left.what} on {volume}", left.why, cure)


class _Left(NamedTuple):
    what: str
    why: str
    paths: Sequence[str]


def _left_behind(result: Restored) -> Iterator[_Left]:
    """The paths of the last one include those before it."""
    if UNREADABLE in result.left_out:
        yield _Left("files in /home", "rsync could not copy all", ["/home"])
    elif result.left_out:
        yield _Left(", ".join(result.left_out), f"the limit is {HOME_LIMITS}, if both disks have room", result.left_out)
    if result.saved_at is None:
        yield _Left(f"{FSTAB} and /home", "that system had made no copy of them yet", [FSTAB, "/home"])
    elif not result.is_final:
        what = f"any change to {FSTAB} and /home after {stamp(result.saved_at)}"
        yield _Left(what, "that system made no copy when it ended", [FSTAB, "/home"])


def staying_behind(shell: Shell, name: str) -> tuple[str, str]:
    """What is known to stay on the system that runs if the VM gets a new one, and the cure. Raises HomelabError."""
    root = Sudo(shell)
    mounts = owner_mounts.known_to_stay(get_text(shell, FSTAB) or "")
    paths = too_large(root)
    found = [f"{', '.join(paths)} (the limit is {HOME_LIMITS})"] if paths else []
    found += [f"the mounts {', '.join(mounts)}"] if mounts else []
    return "; ".join(found), f"to fetch that first: {_fetching(name, paths)}" if paths else ""


def _fetching(name: str, paths: Sequence[str]) -> str:
    """The command that packs these paths of the VM into a file on this machine."""
    packing = shlex.join(["sudo", "tar", "-cPf", "-", "--one-file-system", *paths])
    return f"{command('ssh', name, shlex.quote(packing))} > {name}.tar"
