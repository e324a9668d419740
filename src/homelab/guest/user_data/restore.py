"""Restores the files in /home that a VM's previous OS saved, and records what the current OS has received."""

import json
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed
from homelab.guest.files.scan_os_disk import ARCHIVE_FILE
from homelab.guest.storage.fstab import DATA_ID, DATA_MOUNT, LONGHORN_DIR
from homelab.guest.storage.mounts import read_mounts
from homelab.guest.storage.paths import is_below
from homelab.guest.system import tools
from homelab.guest.system.apt import AptLocked
from homelab.guest.user_data import os_scan
from homelab.guest.user_data.save import SAVE_TIMEOUT_S, USER_DATA_DIR, read_scan
from homelab.model.os_changes import SCAN_VERSION, OsChange, OsChangeKind, OsScan
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from homelab.runtime import safe_json
from homelab.runtime.clock import Clock
from homelab.state.vm_notes import format_time

RESULT_FILE = "/var/lib/homelab/belongings.json"
"""Stores the result of the restore, because a later run may be the one that reports it."""
KEPT_ARCHIVES = f"{DATA_MOUNT}/os-changes"
SAVED_HOME = f"{USER_DATA_DIR}/home"
UNREADABLE = "/home/"
"""In the list of omitted paths, this means that some files could not be copied."""
NO_COPY = "the old OS made no copy, probably because it had no rsync"
"""Why there is no copy, if the hourly job has recorded no reason. Up to homelab 1.13, it never recorded one."""
RSYNC = ("rsync", "-aHAXSx")
FREE_SPACE_FACTOR = 2
"""The OS disk needs this multiple of the copy's size as free space."""


class MergedFiles(NamedTuple):
    """The files in which the setup script and the saved data differed, each with the path of the version that lost."""

    kept: Mapping[str, str] = {}
    replaced: Mapping[str, str] = {}

    @staticmethod
    def from_json(document: Any) -> "MergedFiles":
        fields = dict(document)
        return MergedFiles(dict(fields.get("kept", {})), dict(fields.get("replaced", {})))


class RestoredUserData(NamedTuple):
    """What an OS has received from the previous one."""

    saved_at: float | None = None
    """The Unix time of the copy, or None if there was none."""
    is_final: bool = False
    """The previous OS has not run since the copy."""
    restored: tuple[str, ...] = ()
    """The mount points and directories that were restored."""
    not_mounted: Mapping[str, str] = {}
    """The reason for each mount point that was not restored."""
    left_out: tuple[str, ...] = ()
    """The parts of /home that were not copied."""
    renamed: tuple[str, ...] = ()
    """Files from the copy that were given another name, because this OS has a different file of that name."""
    scan: OsScan | None = None
    """The last scan of the previous OS disk, or None if it is unknown what changed there."""
    archive: str = ""
    """The path of the archive with the small files that the scan found, if there is one."""
    merged: MergedFiles = MergedFiles()
    occupied: tuple[str, ...] = ()
    """The mount points whose entries are commented out, because they would hide preserved files."""
    unused_entries: Mapping[str, str] = {}
    """The reason for each mount point of which a second entry is commented out."""
    home_error: str = ""
    """Why some files in /home could not be copied, if that is known."""
    restore_error: str = ""
    """Why the copy of /home could not be restored. It is then kept in `unrestored_home`."""
    regenerated: tuple[str, ...] = ()
    """The files from the setup of the previous OS that differ on this one. They are in `archive`."""

    @property
    def unrestored_home(self) -> str:
        """The directory for a copy of /home that could not be restored. The hourly job never changes it."""
        return f"{DATA_MOUNT}/unrestored-home-{_format_for_file_name(self.saved_at)}"

    @property
    def is_scan_final(self) -> bool:
        """True if the previous OS has not run since the scan."""
        return self.is_final and self.scan is not None and self.scan.scanned_at >= (self.saved_at or 0)

    @property
    def is_old_disk_redundant(self) -> bool:
        """True if it is certain that nothing exists only on the previous OS disk."""
        if self.scan is None or self.scan.version < SCAN_VERSION or not self.is_scan_final:
            return False
        return not (self.scan.changes or self.scan.may_have_covered_files or self.left_out or self.restore_error)


def _format_for_file_name(at: float | None) -> str:
    return format_time(at or 0).replace(":", "")


def record_result(shell: Shell, result: RestoredUserData) -> None:
    """Store the result in the VM, together with the last scan of the previous OS. Raises Failed.

    A copy of /home that was not restored is moved aside, because the hourly job of this OS would replace it.
    """
    root = SudoRunner(shell)
    if result.restore_error and not checked.exists(root, result.unrestored_home):
        _move_copy(root, SAVED_HOME, result.unrestored_home)
    if scan := read_scan(shell):
        result = _with_scan(shell, result, scan)
    put_short_files(root, {RESULT_FILE: json.dumps(_to_json(result))})


def _with_scan(shell: Shell, result: RestoredUserData, scan: OsScan) -> RestoredUserData:
    """Keep the scan's archive, and add both to the result. A generated file that has no copy counts as a change."""
    differing = os_scan.compare_setup_files(shell) if scan.version >= SCAN_VERSION else {}
    archive = _keep_archive(SudoRunner(shell), scan) if scan.changes or differing else ""
    regenerated = tuple(path for path, is_archived in differing.items() if archive and is_archived)
    lost = (OsChange(OsChangeKind.FILE, path) for path in differing if path not in regenerated)
    scan = scan._replace(changes=(*scan.changes, *lost))
    return result._replace(scan=scan, archive=archive, regenerated=regenerated)


def _keep_archive(root: SudoRunner, scan: OsScan) -> str:
    """Copy the scan's archive to where this OS will not overwrite it. Return its path, or "" if there is none."""
    path = f"{KEPT_ARCHIVES}/{_format_for_file_name(scan.scanned_at)}.tar.gz"
    commands = (["mkdir", "-p", KEPT_ARCHIVES], ["cp", "-p", ARCHIVE_FILE, path])
    return path if scan.archived_files and all(root.run(command).exit_code == 0 for command in commands) else ""


# --- /home ------------------------------------------------------------------------------------------------------------


def restore_home(shell: Shell, clock: Clock) -> RestoredUserData:
    """Restore the copy of /home, if there is one, and return the result. This can be repeated. Raises Failed."""
    saved_at = (get_text(shell, f"{USER_DATA_DIR}/saved-at") or "").strip()
    if not saved_at.isdigit():
        return RestoredUserData()

    root = SudoRunner(shell)
    is_final = checked.are_identical(root, f"{USER_DATA_DIR}/final", DATA_ID)
    left_out = _read_lines(root, "left-out")
    result = RestoredUserData(float(saved_at), is_final, left_out=left_out)
    if UNREADABLE in left_out:
        result = result._replace(home_error=next(iter(_read_lines(root, "copy-errors")), ""))
        if not _ensure_copy_in_place(root, result):
            return result._replace(home_error=result.home_error or NO_COPY)

    try:
        tools.require_rsync(shell, clock)
    except (NodeFailed, AptLocked) as error:  # the mirror may be unreachable until this VM runs its pods again
        has_copy = _ensure_copy_in_place(root, result)
        return result._replace(restore_error=str(error)) if has_copy else result._replace(left_out=("/home",))
    return _copy_home(root, result)


def _ensure_copy_in_place(root: SudoRunner, result: RestoredUserData) -> bool:
    """Return whether /home has a copy. Move it back if an attempt that was killed or rolled back has moved it aside."""
    if checked.exists(root, SAVED_HOME):
        return True
    is_aside = checked.exists(root, result.unrestored_home)
    if is_aside:
        _move_copy(root, result.unrestored_home, SAVED_HOME)
    return is_aside


def _move_copy(root: SudoRunner, source: str, target: str) -> None:
    checked.output(root, ["mv", source, target], checked.node_failed("cannot move the copy of /home", "Run again."))


def _read_lines(root: SudoRunner, name: str) -> tuple[str, ...]:
    """Return the lines of a file that the hourly job writes, or none if it does not exist."""
    command = ["cat", f"{USER_DATA_DIR}/{name}"]
    return tuple(checked.query(root, command, accept=checked.missing_paths).stdout.splitlines())


def _copy_home(root: SudoRunner, result: RestoredUserData) -> RestoredUserData:
    """Copy the saved files. If this OS has a file too, as after `undo`, the older version is kept as a backup."""
    suffix = f".homelab-{_format_for_file_name(result.saved_at)}"
    size_bytes = _measure_copy(root)
    if size_bytes is None and _ensure_copy_in_place(root, result):
        size_bytes = _measure_copy(root)
    if size_bytes is None:
        return result._replace(left_out=("/home",))

    if not _has_free_space(root, size_bytes):
        return result._replace(restore_error="the OS disk has too little free space")

    # Never replace dotfiles such as .profile or the modes of directories, because either could prevent all logins.
    dotfiles = _find(root, "/home", "-mindepth", "2", "-maxdepth", "2", "-type", "f", "-name", ".*")
    differing = [path for path in dotfiles if _differs_from_copy(root, path)]
    renamed = {path: f"{path}{suffix}" for path in differing}

    home = "/home/"
    copy = f"{SAVED_HOME}/"
    copy_newer = [*RSYNC, "--update", "--backup", f"--suffix={suffix}"]
    # First give the directories in the copy the modes of those in /home, so that copying them back changes nothing.
    commands = [[*RSYNC, "--existing", "--include=*/", "--exclude=*", home, copy]]
    commands += (["cp", "-p", _locate_in_copy(path), new_path] for path, new_path in renamed.items())
    if result.is_final:
        # A saved file can be the user's latest version and still look older, as after `tar -x`. This gives it the
        # name of a backup, under which the next command copies it.
        commands.append([*copy_newer, "--existing", *_exclude(*dotfiles, "/home/*/.cache"), home, copy])
    commands.append([*copy_newer, *_exclude(*differing), copy, home])

    for argv in commands:
        if (copied := root.run(argv, timeout_s=SAVE_TIMEOUT_S)).exit_code:
            return result._replace(restore_error=copied.stderr.strip().partition("\n")[0] or f"{argv[0]} failed")

    # /home is listed as restored only if the copy has more than hidden files.
    has_files = _find(root, SAVED_HOME, "-type", "f", "!", "-path", f"{SAVED_HOME}/*/.*", last="-quit")
    return result._replace(restored=("/home",) if has_files else (), renamed=tuple(renamed.values()))


def _exclude(*paths: str) -> list[str]:
    """Return the options with which rsync skips these paths in /home, and their counterparts in the copy."""
    return [f"--exclude={path.removeprefix('/home')}" for path in paths]


def _locate_in_copy(path: str) -> str:
    return f"{USER_DATA_DIR}{path}"


def _differs_from_copy(root: SudoRunner, path: str) -> bool:
    """Check whether the copy of /home has another version of this file. cmp exits with 2 if it has none."""
    command = ["cmp", "-s", _locate_in_copy(path), path]
    return checked.query(root, command, accept=checked.exit_codes(1, 2)).exit_code == 1


def _measure_copy(root: SudoRunner) -> int | None:
    """Return the size of the copy of /home in bytes, or None if it is missing or damaged."""
    command = ["du", "-sxB1", SAVED_HOME]
    usage = checked.query(root, command, accept=lambda result: not result.is_inconclusive, timeout_s=SAVE_TIMEOUT_S)
    size = usage.stdout.partition("\t")[0]
    return int(size) if size.isdigit() else None


def _has_free_space(root: SudoRunner, size_bytes: int) -> bool:
    """Check whether /home has enough free space for a copy of this size."""
    free = checked.query(root, ["df", "-B1", "--output=avail", "/home"]).stdout.strip().rpartition("\n")[2].strip()
    return free.isdigit() and size_bytes * FREE_SPACE_FACTOR < int(free)


def _find(root: SudoRunner, directory: str, *tests: str, last: str = "") -> list[str]:
    """Return the paths that pass find's `tests`. `last` is an action that follows the printing, such as -quit."""
    command = ["find", directory, "-xdev", *tests, "-print0", *filter(None, [last])]
    # find exits with 1 after it has listed the rest if it meets an unreachable share.
    result = checked.query(root, command, accept=checked.exit_codes(1), timeout_s=SAVE_TIMEOUT_S)
    return result.stdout.split("\0")[:-1]


# --- the report -------------------------------------------------------------------------------------------------------


def read_restore_result(shell: Shell) -> RestoredUserData:
    """Read the result of the restore. Raises Failed.

    It is empty if the OS had nothing to restore or merge, or if the file is damaged.
    """
    try:
        return _from_json(safe_json.read(get_text(shell, RESULT_FILE) or ""))
    except (ValueError, TypeError, KeyError):
        return RestoredUserData()


def _to_json(result: RestoredUserData) -> dict[str, object]:
    return {
        "saved_at": result.saved_at,
        "is_final": result.is_final,
        "came": result.restored,
        "not_mounted": result.not_mounted,
        "left_out": result.left_out,
        "beside": result.renamed,
        "scan": result.scan and os_scan.to_json(result.scan),
        "archive": result.archive,
        "merged": {"kept": result.merged.kept, "replaced": result.merged.replaced},
        "occupied": result.occupied,
        "unused_entries": result.unused_entries,
        "home_error": result.home_error,
        "restore_error": result.restore_error,
        "regenerated": result.regenerated,
    }


def _from_json(document: Any) -> RestoredUserData:
    return RestoredUserData(
        saved_at=document["saved_at"],
        is_final=bool(document["is_final"]),
        restored=tuple(document["came"]),
        not_mounted=dict(document["not_mounted"]),
        left_out=tuple(document["left_out"]),
        renamed=tuple(document["beside"]),
        scan=os_scan.from_json(document.get("scan")),
        archive=str(document.get("archive", "")),
        merged=MergedFiles.from_json(document.get("merged", {})),
        occupied=tuple(document.get("occupied", ())),
        unused_entries=dict(document.get("unused_entries", {})),
        home_error=str(document.get("home_error", "")),
        restore_error=str(document.get("restore_error", "")),
        regenerated=tuple(document.get("regenerated", ())),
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
