"""Restores the mounts and the files in /home that a VM's previous OS saved, and records the result."""

import json
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from homelab.clients.ssh.files import SudoRunner, get_text, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.guest.files.scan_os_disk import ARCHIVE_FILE, COVERED_FILES_FLAG
from homelab.guest.fstab import (
    DATA_ID,
    DATA_MOUNT,
    FSTAB,
    LONGHORN_DIR,
    list_data_directories,
    list_host_paths,
    misplaced_host_paths,
    with_host_paths,
)
from homelab.guest.login import InstallPackage
from homelab.guest.mounts import read_mounts, restrict_fstab, warn_of_removed_mount, write_fstab
from homelab.guest.paths import is_below
from homelab.guest.user_data import os_scan
from homelab.guest.user_data.mounts import check_mounts, find_missing_entries, list_user_entries, with_mounts
from homelab.guest.user_data.save import SAVE_TIMEOUT_S, USER_DATA_DIR, read_scan
from homelab.model.os_changes import SCAN_VERSION, OsScan
from homelab.planning.data_disk import MOUNTED_DIRS
from homelab.runtime import safe_json
from homelab.state.vm_notes import format_time

RESULT_FILE = "/var/lib/homelab/belongings.json"
"""Stores the result of the restore, because a later run may be the one that reports it."""
KEPT_ARCHIVES = f"{DATA_MOUNT}/os-changes"
MOUNT_TIMEOUT_S = 100
"""Longer than the 90 s that systemd waits for an unresponsive share."""
UNREADABLE = "/home/"
"""In the list of omitted paths, this means that some files could not be copied."""
FREE_SPACE_FACTOR = 2
"""The OS disk needs this multiple of the copy's size as free space."""


class RestoredUserData(NamedTuple):
    """What an OS has received from the previous one."""

    saved_at: float | None = None
    """The Unix time of the copy, or None if there was none."""
    is_final: bool = False
    """The previous OS has not run since the copy."""
    came: tuple[str, ...] = ()
    """The mount points and directories that were restored."""
    not_mounted: Mapping[str, str] = {}
    """The reason for each mount point that was not restored."""
    left_out: tuple[str, ...] = ()
    """The parts of /home that were not copied."""
    beside: tuple[str, ...] = ()
    """Files from the copy that were given another name, because this OS has a different file of that name."""
    scan: OsScan | None = None
    """The last scan of the previous OS disk, or None if it is unknown what changed there."""
    archive: str = ""
    """The path of the archive with the small files that the scan found, if there is one."""

    @property
    def is_scan_final(self) -> bool:
        """True if the previous OS has not run since the scan."""
        return self.is_final and self.scan is not None and self.scan.scanned_at >= (self.saved_at or 0)

    @property
    def is_old_disk_redundant(self) -> bool:
        """True if it is certain that nothing exists only on the previous OS disk."""
        if self.scan is None or self.scan.version < SCAN_VERSION or not self.is_scan_final:
            return False
        return not (self.scan.changes or self.scan.may_have_covered_files or self.left_out)


def restore_user_data(shell: Shell, install: InstallPackage) -> None:
    """Restore what the data disk has from the previous OS. This can be repeated until the OS takes over the disk.

    What cannot be restored is only recorded. Raises HomelabError if the VM does not answer or its disk is full.
    """
    root = SudoRunner(shell)
    result = RestoredUserData()
    saved_at = (get_text(shell, f"{USER_DATA_DIR}/saved-at") or "").strip()
    if saved_at.isdigit():
        is_final = root.run(["cmp", "-s", f"{USER_DATA_DIR}/final", DATA_ID]).exit_code == 0
        # /home comes first, because it may hold the credentials of a share.
        result = _restore_home(shell, RestoredUserData(float(saved_at), is_final))
    result = _restore_mounts(shell, install, result)
    scan = read_scan(shell)
    result = result._replace(scan=scan, archive=_keep_archive(root, scan) if scan else "")
    put_short_files(root, {RESULT_FILE: json.dumps(_to_json(result))})


def _keep_archive(root: SudoRunner, scan: OsScan) -> str:
    """Copy the scan's archive to where this OS will not overwrite it. Return its path, or "" if there is none."""
    path = f"{KEPT_ARCHIVES}/{format_time(scan.scanned_at).replace(':', '')}.tar.gz"
    commands = (["mkdir", "-p", KEPT_ARCHIVES], ["cp", "-p", ARCHIVE_FILE, path])
    return path if scan.archived_files and all(root.run(command).exit_code == 0 for command in commands) else ""


# --- /home ------------------------------------------------------------------------------------------------------------


def _restore_home(shell: Shell, result: RestoredUserData) -> RestoredUserData:
    """Copy the saved files. If this OS has a file too, as after `undo`, the older version is kept as a backup."""
    root = SudoRunner(shell)
    saved = f"{USER_DATA_DIR}/home"
    suffix = f".homelab-{format_time(result.saved_at or 0).replace(':', '')}"
    result = result._replace(left_out=tuple(root.run(["cat", f"{USER_DATA_DIR}/left-out"]).stdout.splitlines()))
    if not _has_free_space(root, saved):
        return result._replace(left_out=("/home",))
    # Never replace dotfiles such as .profile or the modes of directories, because either could prevent all logins.
    dotfiles = _find(root, "/home", "-mindepth", "2", "-maxdepth", "2", "-type", "f", "-name", ".*")
    differing = [path for path in dotfiles if root.run(["cmp", "-s", f"{USER_DATA_DIR}{path}", path]).exit_code == 1]
    copy_newer = ["rsync", "-aHAXSx", "--update", "--backup", f"--suffix={suffix}"]
    commands = [["rsync", "-aHAXSx", "--existing", "--include=*/", "--exclude=*", "/home/", f"{saved}/"]]
    commands += (["cp", "-p", f"{USER_DATA_DIR}{path}", f"{path}{suffix}"] for path in differing)
    if result.is_final:
        # A saved file can be the user's latest version and still look older, as after `tar -x`. This gives it the
        # name of a backup, under which the next command copies it.
        skipped = [f"--exclude={path.removeprefix('/home')}" for path in (*dotfiles, "/home/*/.cache")]
        commands.append([*copy_newer, "--existing", *skipped, "/home/", f"{saved}/"])
    skipped = [f"--exclude={path.removeprefix('/home')}" for path in differing]
    commands.append([*copy_newer, *skipped, f"{saved}/", "/home/"])
    if any(root.run(argv, timeout_s=SAVE_TIMEOUT_S).exit_code for argv in commands):
        return result._replace(left_out=(UNREADABLE,))
    has_files = _find(root, saved, "-type", "f", "!", "-path", f"{saved}/*/.*", last="-quit")
    renamed = tuple(f"{path}{suffix}" for path in differing)
    return result._replace(came=("/home",) if has_files else (), beside=renamed)


def _has_free_space(root: SudoRunner, saved: str) -> bool:
    """Check whether /home has enough free space for the saved copy. Return False if the copy does not exist."""
    size = root.run(["du", "-sxB1", saved], timeout_s=SAVE_TIMEOUT_S).stdout.partition("\t")[0]
    free = root.run(["df", "-B1", "--output=avail", "/home"]).stdout.strip().rpartition("\n")[2].strip()
    return size.isdigit() and free.isdigit() and int(size) * FREE_SPACE_FACTOR < int(free)


def _find(root: SudoRunner, directory: str, *tests: str, last: str = "") -> list[str]:
    result = root.run(["find", directory, "-xdev", *tests, "-print0", *filter(None, [last])], timeout_s=SAVE_TIMEOUT_S)
    return result.stdout.split("\0")[:-1]


# --- mounts -----------------------------------------------------------------------------------------------------------


def _restore_mounts(shell: Shell, install: InstallPackage, result: RestoredUserData) -> RestoredUserData:
    root = SudoRunner(shell)
    saved = get_text(shell, f"{USER_DATA_DIR}/fstab") or ""
    if saved:  # before any line with a password is written
        restrict_fstab(shell, like=f"{USER_DATA_DIR}/fstab")
    for path in misplaced_host_paths(saved):
        warn_of_removed_mount(shell, path)
    if host_paths := list_host_paths(saved):  # they are mounted together with the directories of k3s
        fstab = get_text(shell, FSTAB) or ""
        added = sorted(set(host_paths).difference(list_host_paths(fstab)))
        if any(_find(root, path, "-type", "f", last="-quit") for path in added):
            put_short_files(root, {COVERED_FILES_FLAG: ""})
        write_fstab(shell, with_host_paths(fstab, host_paths))
        result = result._replace(came=(*host_paths, *result.came))
    saved_mount_points = {line.place for line in list_user_entries(saved)}
    if not saved_mount_points:
        return result
    rows = (row.split() for row in root.run(["cat", f"{USER_DATA_DIR}/uuids"]).stdout.splitlines())
    fstab = get_text(shell, FSTAB) or ""
    lines = find_missing_entries(saved, fstab, {row[0]: row[1] for row in rows if len(row) == 2})
    mounts = list(check_mounts(root, lines, install))
    if mounts:
        fstab = with_mounts(fstab, mounts)
        write_fstab(shell, fstab)
    devices = read_mounts(shell)
    if LONGHORN_DIR not in list_data_directories(fstab) and devices.get(LONGHORN_DIR) == devices.get(DATA_MOUNT):
        root.run(["umount", LONGHORN_DIR])  # an OS from before the rebuild mounted it at boot
    automatic = (line for line in list_user_entries(fstab) if line.kind != "swap" and not line.has("noauto"))
    mount_points = [line.place for line in automatic if line.place in saved_mount_points]
    root.run(["systemctl", "daemon-reload"], timeout_s=MOUNT_TIMEOUT_S)
    if mount_points:
        root.run(["timeout", str(MOUNT_TIMEOUT_S), "systemctl", "start", *mount_points], timeout_s=MOUNT_TIMEOUT_S + 30)
    devices = read_mounts(shell)
    disabled = {
        mount.line.place: f"{mount.obstacle}, so its fstab entry is commented out" for mount in mounts if mount.obstacle
    }
    failed = {path: "mounting it failed" for path in mount_points if path not in devices}
    mounted = tuple(path for path in mount_points if path in devices)
    return result._replace(came=(*mounted, *result.came), not_mounted=disabled | failed)


# --- the report -------------------------------------------------------------------------------------------------------


def read_restore_result(shell: Shell) -> RestoredUserData:
    """Read the result of the restore. Raises HomelabError.

    It is empty if the OS has no data disk, if it is the first OS to use that disk, or if the file is damaged.
    """
    try:
        return _from_json(safe_json.read(get_text(shell, RESULT_FILE) or ""))
    except (ValueError, TypeError, KeyError):
        return RestoredUserData()


def _to_json(result: RestoredUserData) -> dict[str, object]:
    return {
        "saved_at": result.saved_at,
        "is_final": result.is_final,
        "came": result.came,
        "not_mounted": result.not_mounted,
        "left_out": result.left_out,
        "beside": result.beside,
        "scan": result.scan and os_scan.to_json(result.scan),
        "archive": result.archive,
    }


def _from_json(document: Any) -> RestoredUserData:
    return RestoredUserData(
        saved_at=document["saved_at"],
        is_final=bool(document["is_final"]),
        came=tuple(document["came"]),
        not_mounted=dict(document["not_mounted"]),
        left_out=tuple(document["left_out"]),
        beside=tuple(document["beside"]),
        scan=os_scan.from_json(document.get("scan")),
        archive=str(document.get("archive", "")),
    )


def find_missing_mounts(shell: Shell, directories: Collection[str]) -> dict[str, str]:
    """Return the reason for each mount that was not restored and overlaps one of these directories."""

    def is_needed(path: str) -> bool:
        return is_below(path, directories) or any(is_below(directory, [path]) for directory in directories)

    on_data_disk = set(MOUNTED_DIRS) - {LONGHORN_DIR}
    not_mounted = read_restore_result(shell).not_mounted
    needed = [path for path in not_mounted if path not in on_data_disk and is_needed(path)]
    devices = read_mounts(shell) if needed else {}  # the user may have mounted it since
    return {path: not_mounted[path] for path in needed if devices.get(path) in (None, devices.get(DATA_MOUNT))}
