"""Merges the files that a setup script wrote on a blank OS with the user's data, as dpkg does for configuration files.

homelab appends a call of `main` to this program and sends it to a VM, where it runs as root. It needs only the standard
library of Python 3.10. Each action prints its result as JSON, and can be repeated after an interruption.

    before-script   Note the state of the OS.
    after-script    Keep k3s from using a config.yaml that the script wrote.
    set-aside       Move the script's files out of the way of the user's data.
    merge           Put back those that win, once the user's data is in place.
    keep-differing  Keep those that a backup is about to replace.

The data disk has a record of every merge, and each OS lists the merges that lead to it. When an earlier OS takes over
the data disk again, the merges that it does not list are reverted.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import stat
import subprocess
import sys
import tarfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, TypedDict

SYSTEM_ID = "/var/lib/homelab/system-id"
SETUP_DIR = "/var/lib/homelab/setup"
BEFORE_SCRIPT_FILE = f"{SETUP_DIR}/before-script.json"
SCRIPT_OUTPUT_FILE = f"{SETUP_DIR}/script-output.json"
HISTORY_FILE = f"{SETUP_DIR}/merges.json"
"""The merges that lead to this OS, oldest first."""
SCRIPT_FILES_DIR = f"{SETUP_DIR}/files"
"""Has the script's version of each file that was set aside, under its full path."""
K3S_CONFIG = "/etc/rancher/k3s/config.yaml"
K3S_CONFIG_BEFORE = f"{SETUP_DIR}/config-before-script.yaml"
K3S_CONFIG_OF_SCRIPT = f"{SETUP_DIR}/unused-config.yaml"

DATA_DISK = "/var/lib/homelab/data"
DATA_ID = f"{DATA_DISK}/system-id"
SYSTEM_FILES_ARCHIVE = f"{DATA_DISK}/system.tar"
USER_DATA_DIR = f"{DATA_DISK}/belongings"
SAVED_HISTORY_FILE = f"{USER_DATA_DIR}/merges.json"
"""The hourly job's copy of HISTORY_FILE. An OS that was rolled back never ran that job, so its merge is not in it."""
MERGES_DIR = f"{DATA_DISK}/merges"
APPLIED_FILE = f"{MERGES_DIR}/applied.json"

NEVER_MERGED = re.compile(
    r"/(boot|dev|proc|run|snap|sys|tmp|etc/fstab|etc/ssh/ssh_host_.*|usr/lib/modules|var/(cache|log|tmp))"
    r"|/var/lib/(apt|cloud|containerd|docker|dpkg|homelab|snapd)"
)
UNIT_FILE = re.compile(r"/etc/systemd/system/k3s(-agent)?\.service.*")
CLUSTER_IDENTITY = re.compile(r"/etc/rancher/node/.*|/var/lib/rancher/k3s/server/((cred|db|tls)/.*|[\w-]*token)")
"""A script may provide these for a new cluster, but an existing one would not survive their replacement."""
PUBLIC_KEY = re.compile(r".*(\.(cer|cert|crt|csr|pem|pub)|pub(lic)?[-_.]?key)")
K3S_DIRS = ("/etc/rancher", "/var/lib/rancher", "/var/lib/kubelet")
PERSONAL_DIRS = ("/home", "/var/lib/longhorn", "/var/lib/rancher/k3s/storage")
"""Where users and pods keep their files, apart from the host paths of pods."""
MAX_REFERENCED_FILE_BYTES = 256 << 20
"""SYSTEM_FILES_ARCHIVE holds no larger files."""
NOT_A_FILE = "other"
CHUNK_BYTES = 1 << 20


class ScriptOutput(TypedDict):
    """What was written on a blank OS. It is stored in SCRIPT_OUTPUT_FILE."""

    previous_os: str
    """The ID on the data disk at that time. It changes when this OS has taken over the disk."""
    digest: str
    """Identifies the scripts. It is empty if none ran."""
    files: dict[str, str]
    """The fingerprint of each file."""
    moved: list[str]
    copied: list[str]
    """Files that existed before the script are set aside by copying, because the OS may need them."""
    directories: dict[str, list[int]]
    """The mode, owner and group of each directory that the user's data hides or removes."""
    fstab_before: str
    fstab_after: str


class Merge(TypedDict):
    """The record of one merge. It is stored in MERGES_DIR, next to a directory with the files that it replaced."""

    digest: str
    files: dict[str, str]
    """The fingerprint of each file that a script has written, on this OS or an earlier one."""
    fstab_entries: dict[str, str]
    """Likewise for fstab entries, by mount point."""
    installed: dict[str, dict[str, str]]
    """The fingerprints of the `saved` and the `script` version of each file for which the script's won."""
    kept: list[str]
    """The files for which the saved version won over different content."""


# --- the rule ---------------------------------------------------------------------------------------------------------


def find_script_wins(
    saved: Mapping[str, str], script: Mapping[str, str], digest: str, previous: Merge | None, pod_dirs: Collection[str]
) -> list[str]:
    """Return the paths in `saved` that get the script's version. Both mappings hold fingerprints.

    The script's version wins if no version is saved, or if the script has changed and the saved file is still what an
    earlier script wrote. It never replaces a private file of a user or pod, the public key beside such a file, or the
    cluster's identity.

    `previous` is None for a VM from version 1.8.1 or earlier, which has no record of what its script wrote. There the
    script's version replaces only the files of k3s.
    """
    differing = [path for path in saved if saved[path] != script[path]]
    personal = {path for path in differing if is_below(path, (*PERSONAL_DIRS, *pod_dirs))}
    keys = {path for path in personal if is_private(saved[path])}
    key_dirs = set(map(os.path.dirname, keys))

    def is_win(path: str) -> bool:
        if not saved[path]:
            return True
        is_half_of_key = os.path.dirname(path) in key_dirs and PUBLIC_KEY.fullmatch(path)
        if saved[path] == NOT_A_FILE or path in keys or is_half_of_key or CLUSTER_IDENTITY.fullmatch(path):
            return False
        if path in pod_dirs:  # a single file that is mounted from the data disk
            return False
        if previous is None:
            return path not in personal and (is_below(path, K3S_DIRS) or UNIT_FILE.fullmatch(path) is not None)
        return digest != previous["digest"] and saved[path] == previous["files"].get(path)

    return list(filter(is_win, differing))


def is_private(fingerprint: str) -> bool:
    """Check whether only its owner may read the file."""
    fields = fingerprint.split()
    return len(fields) > 1 and not int(fields[1], 8) & (stat.S_IRGRP | stat.S_IROTH)


def has_same_content(fingerprint: str, other: str) -> bool:
    return fingerprint.split()[:1] == other.split()[:1]


def is_below(path: str, directories: Iterable[str]) -> bool:
    return f"{path}/".startswith(tuple(f"{directory}/" for directory in directories))


# --- files ------------------------------------------------------------------------------------------------------------


class Files:
    """The files of the OS at `root`, by the paths that they have in that OS.

    `status`, `walk`, `fingerprint` and `copy` treat a link as a file of its own. `read` and `names` follow it.
    """

    def __init__(self, root: str = "") -> None:
        self.root = root

    def status(self, path: str) -> os.stat_result | None:
        try:
            return os.lstat(self.root + path)
        except (FileNotFoundError, NotADirectoryError):
            return None

    def names(self, directory: str) -> list[str]:
        return sorted(os.listdir(f"{self.root}{directory}/")) if os.path.isdir(f"{self.root}{directory}/") else []

    def mount_points(self) -> set[str]:
        targets = (line.split(" ")[1] for line in self.read("/proc/mounts").splitlines())
        return {re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), target) for target in targets}

    def walk(self, tops: Iterable[str]) -> dict[str, os.stat_result]:
        """Return the directories, files and links at and below these paths that are on the OS disk."""
        mount_points = self.mount_points()
        found = {}
        pending = [top for top in tops if not is_below(top, mount_points)]
        while pending:
            path = pending.pop()
            status = None if path in mount_points or NEVER_MERGED.fullmatch(path) else self.status(path)
            if status and stat.S_IFMT(status.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
                found[path] = status
                if stat.S_ISDIR(status.st_mode):
                    pending += (f"{path}/{name}" for name in self.names(path))
        return found

    def fingerprint(self, path: str) -> str:
        """Return a file's checksum, mode and owner, "" if it can be created, or NOT_A_FILE if it cannot."""
        directory = os.path.dirname(self.root + path)
        if os.path.realpath(directory) != directory:  # a pod's link must not direct root's writes elsewhere
            return NOT_A_FILE
        try:
            status = os.lstat(self.root + path)
        except FileNotFoundError:
            return ""
        except NotADirectoryError:
            return NOT_A_FILE
        checksum = hashlib.sha256()
        if stat.S_ISLNK(status.st_mode):
            checksum.update(b"link to " + os.fsencode(os.readlink(self.root + path)))
            return checksum.hexdigest()
        if not stat.S_ISREG(status.st_mode):
            return NOT_A_FILE
        for chunk in self._chunks(path):
            checksum.update(chunk)
        return f"{checksum.hexdigest()} {stat.S_IMODE(status.st_mode):o} {status.st_uid}:{status.st_gid}"

    def read(self, path: str) -> str:
        """Return the text of a file, or "" if it does not exist."""
        return os.fsdecode(b"".join(self._chunks(path))) if self.status(path) else ""

    def read_json(self, path: str) -> Any:
        """Return None if the file does not exist."""
        return json.loads(self.read(path) or "null")

    def write(self, path: str, text: str) -> None:
        """Replace a file atomically, once everything written to its disk so far would survive a power cut."""
        temporary = self._prepare_temporary(path)
        with open(self.root + temporary, "wb") as stream:
            stream.write(os.fsencode(text))
        self.flush(temporary)
        self.move(temporary, path)
        self.flush(path)

    def copy(self, source: str, target: str) -> None:
        """Replace a file or link atomically by a copy with the mode, owner and time of the source."""
        status = os.lstat(self.root + source)
        temporary = self._prepare_temporary(target)
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(self.root + source), self.root + temporary)
        else:
            try:
                with open(self.root + temporary, "wb") as stream:
                    stream.writelines(self._chunks(source))
            except OSError:
                self.remove(temporary)  # it would keep the disk full
                raise
            self.set_access(temporary, *access_of(status))
            os.utime(self.root + temporary, (status.st_mtime, status.st_mtime))
        self.move(temporary, target)

    def move(self, source: str, target: str) -> None:
        self.make_directory(os.path.dirname(target))
        os.replace(self.root + source, self.root + target)

    def remove(self, path: str) -> None:
        if self.status(path):
            os.remove(self.root + path)

    def make_directory(self, path: str) -> None:
        os.makedirs(self.root + path, exist_ok=True)

    def set_access(self, path: str, mode: int, owner: int, group: int) -> None:
        os.chown(self.root + path, owner, group)
        os.chmod(self.root + path, mode)

    def flush(self, path: str) -> None:
        """Write the whole file system of this path to its disk."""
        result = subprocess.run(["sync", "-f", self.root + path], capture_output=True, check=False)
        if result.returncode:
            raise OSError(os.fsdecode(result.stderr).strip())

    def _chunks(self, path: str) -> Iterator[bytes]:
        with open(self.root + path, "rb") as stream:
            while chunk := stream.read(CHUNK_BYTES):
                yield chunk

    def _prepare_temporary(self, path: str) -> str:
        """Return a free path in the same directory. It is hidden, so that k3s does not take it for a manifest."""
        temporary = f"{os.path.dirname(path)}/.homelab.part"
        self.make_directory(os.path.dirname(path))
        self.remove(temporary)
        return temporary


def access_of(status: os.stat_result) -> list[int]:
    return [stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid]


def list_unpackaged(files: Files) -> dict[str, os.stat_result]:
    """Return everything on the OS disk that no package owns. k3s may reference, and so preserve, any such file."""
    lists = (f"/var/lib/dpkg/info/{name}" for name in files.names("/var/lib/dpkg/info") if name.endswith(".list"))
    packaged = {path for file in lists for path in files.read(file).splitlines()}
    found = files.walk(f"/{name}" for name in files.names(""))
    return {path: status for path, status in found.items() if path not in packaged}


def list_archived(files: Files) -> set[str]:
    if not files.status(SYSTEM_FILES_ARCHIVE):
        return set()
    with open(files.root + SYSTEM_FILES_ARCHIVE, "rb") as stream, tarfile.open(fileobj=stream) as archive:
        return set(map(os.path.normpath, archive.getnames()))


# --- around the script ------------------------------------------------------------------------------------------------


def before_script(files: Files, digest: str) -> None:
    """Note the state of the OS, unless an earlier attempt did, and the digest of the scripts that are about to run."""
    before = files.read_json(BEFORE_SCRIPT_FILE) or {
        "times": {path: status.st_ctime for path, status in list_unpackaged(files).items()},
        "fstab": files.read("/etc/fstab"),
    }
    files.write(BEFORE_SCRIPT_FILE, json.dumps({**before, "digest": digest}))
    if not files.status(K3S_CONFIG_BEFORE):
        files.write(K3S_CONFIG_BEFORE, files.read(K3S_CONFIG))


def after_script(files: Files) -> bool:
    """Revert the script's change to config.yaml, and return whether it made one.

    That file exists beforehand only if an earlier version has already restored the user's data on this OS.
    """
    if files.status(K3S_CONFIG_BEFORE) and files.read(K3S_CONFIG) != (original := files.read(K3S_CONFIG_BEFORE)):
        files.write(K3S_CONFIG_OF_SCRIPT, files.read(K3S_CONFIG))
        files.remove(K3S_CONFIG)
        if original:
            files.write(K3S_CONFIG, original)
    files.remove(K3S_CONFIG_BEFORE)
    return files.status(K3S_CONFIG_OF_SCRIPT) is not None


# --- before the user's data is restored -------------------------------------------------------------------------------


def set_aside(files: Files, data_dirs: list[str], mount_points: list[str]) -> dict[str, object] | None:
    """On a new OS, move the files that the user's data would hide or overwrite to SCRIPT_FILES_DIR.

    `data_dirs` will be mounted from the data disk, and `mount_points` from elsewhere. Return what is needed to merge
    fstab, or None if no script has run.
    """
    if not files.status(SYSTEM_ID) and not files.status(SCRIPT_OUTPUT_FILE):
        after_script(files)  # the script may have failed, and been skipped since
        files.write(SCRIPT_OUTPUT_FILE, json.dumps(find_script_output(files, data_dirs, mount_points)))
    output = read_unmerged_output(files)
    if output is None:
        return None
    for paths, transfer in ((output["moved"], files.move), (output["copied"], files.copy)):
        for path in paths:
            if files.status(path) and not files.status(SCRIPT_FILES_DIR + path):
                transfer(path, SCRIPT_FILES_DIR + path)
    if not output["digest"]:
        return None
    restore_access_in_home(files)
    previous = read_last_merge(files, files.read_json(SAVED_HISTORY_FILE) or [])
    return {
        "before": output["fstab_before"],
        "after": output["fstab_after"],
        "outdated": previous["fstab_entries"] if previous and previous["digest"] != output["digest"] else {},
    }


def find_script_output(files: Files, data_dirs: list[str], mount_points: list[str]) -> ScriptOutput:
    """Find what the script has written, and anything else in `data_dirs`, such as the files of a package."""
    before = files.read_json(BEFORE_SCRIPT_FILE) or {"digest": "", "times": {}, "fstab": ""}
    written = files.walk(data_dirs)
    archived = set()
    if before["digest"]:
        archived = list_archived(files)
        for path, status in list_unpackaged(files).items():
            may_be_saved = status.st_size <= MAX_REFERENCED_FILE_BYTES or is_below(path, ["/home"])
            if may_be_saved and status.st_ctime != before["times"].get(path):
                written[path] = status
    output = ScriptOutput(
        previous_os=read_last_os(files),
        digest=before["digest"],
        files={},
        moved=[],
        copied=[],
        directories={},
        fstab_before=before["fstab"],
        fstab_after=files.read("/etc/fstab"),
    )
    for path, status in sorted(written.items()):
        is_displaced = is_below(path, data_dirs) or UNIT_FILE.fullmatch(path)
        if stat.S_ISDIR(status.st_mode):
            if is_displaced:
                output["directories"][path] = access_of(status)
            continue
        output["files"][path] = files.fingerprint(path)
        is_saved = path in archived or (is_below(path, ["/home"]) and files.status(USER_DATA_DIR + path))
        if is_displaced or (path not in before["times"] and (is_saved or is_below(path, mount_points))):
            output["moved"].append(path)
        elif path in archived:
            output["copied"].append(path)
    return output


def restore_access_in_home(files: Files) -> None:
    """Give the directories that root has created in /home their saved owners, since restoring /home changes none."""
    for path, status in files.walk(f"/home/{name}" for name in files.names("/home")).items():
        if stat.S_ISDIR(status.st_mode) and status.st_uid == 0:
            saved = files.status(USER_DATA_DIR + path)
            if saved and stat.S_ISDIR(saved.st_mode):
                files.set_access(path, *access_of(saved))


def read_unmerged_output(files: Files) -> ScriptOutput | None:
    """Return None unless this OS is taking over the data disk for the first time."""
    output: ScriptOutput | None = files.read_json(SCRIPT_OUTPUT_FILE)
    return output if output and output["previous_os"] == read_last_os(files) else None


def read_last_os(files: Files) -> str:
    """Return the ID of the OS that last took over the data disk, or "" if none has.

    The "+" that lock_out_last_os appends is not part of the ID.
    """
    return files.read(DATA_ID).removesuffix("+")


# --- after the user's data is restored --------------------------------------------------------------------------------


def merge(files: Files, pod_dirs: list[str], fstab_entries: dict[str, str]) -> dict[str, object]:
    """Bring the user's data to the state that belongs to this OS, which for a new OS means a new merge.

    Return the files that were `kept` although the script's differ and those that were `replaced`, each with the path of
    its other version.
    """
    output = read_unmerged_output(files)
    inherited = files.read_json(SAVED_HISTORY_FILE) or []
    if output and not files.status(HISTORY_FILE):
        switch_to(files, inherited)
        history = list(inherited)
        # Without any record, a VM that has never had a script could not be told from one of an earlier version.
        if output["digest"] or output["files"] or not output["previous_os"]:
            planned = plan_merge(files, output, read_last_merge(files, inherited), pod_dirs)
            planned["fstab_entries"].update(fstab_entries)
            name = choose_merge_name(files)
            files.write(f"{MERGES_DIR}/{name}.json", json.dumps(planned))
            history.append(name)
        files.write(HISTORY_FILE, json.dumps(history))
    for path, access in output["directories"].items() if output else ():
        if not files.fingerprint(path):
            files.make_directory(path)
            files.set_access(path, *access)
    history = files.read_json(HISTORY_FILE) or []
    switch_to(files, history)
    own = read_last_merge(files, history) if output and history != inherited else None
    if own is None:
        return {}
    replaced = [path for path, versions in own["installed"].items() if versions["saved"]]
    return {
        "kept": {path: SCRIPT_FILES_DIR + path for path in own["kept"]},
        "replaced": {path: f"{MERGES_DIR}/{history[-1]}/saved{path}" for path in replaced},
    }


def choose_merge_name(files: Files) -> str:
    """Return the next unused number."""
    names = (name.removesuffix(".json") for name in files.names(MERGES_DIR))
    return str(max((int(name) for name in names if name.isdecimal()), default=0) + 1)


def plan_merge(files: Files, output: ScriptOutput, previous: Merge | None, pod_dirs: Collection[str]) -> Merge:
    script = output["files"]
    earlier = previous or Merge(digest="", files={}, fstab_entries={}, installed={}, kept=[])
    saved = {path: files.fingerprint(path) for path in sorted(output["moved"] + output["copied"])}
    wins = find_script_wins(saved, script, output["digest"], previous, pod_dirs)
    losses = sorted(saved.keys() - set(wins))
    # A file that differs in each run, such as a download, must still count as unedited when the script changes.
    unedited = {path: saved[path] for path in losses if saved[path] == earlier["files"].get(path)}
    return Merge(
        digest=output["digest"] or earlier["digest"],
        files={**earlier["files"], **script, **unedited},
        fstab_entries=earlier["fstab_entries"],
        installed={path: {"saved": saved[path], "script": script[path]} for path in wins},
        kept=[path for path in losses if not has_same_content(saved[path], script[path])],
    )


def read_last_merge(files: Files, history: list[str]) -> Merge | None:
    record: Merge | None = files.read_json(f"{MERGES_DIR}/{history[-1]}.json") if history else None
    return record


def switch_to(files: Files, history: list[str]) -> None:
    """Revert the merges that are not in `history`, and apply those that are.

    The merges concerned stay `unsettled` until an OS has taken over the data disk. Until then they are switched again,
    because an interrupted run may have stopped halfway, and the next one restores the saved files once more.
    """
    state = files.read_json(APPLIED_FILE) or {"applied": [], "unsettled": [], "last_os": ""}
    unsettled = state["unsettled"] if state["last_os"] == read_last_os(files) else []
    to_revert = [name for name in dict.fromkeys(state["applied"] + unsettled) if name not in history]
    to_apply = [name for name in history if name in unsettled or name not in state["applied"]]
    if not to_revert and not to_apply:
        return
    lock_out_last_os(files)
    state = {"applied": history, "unsettled": to_revert + to_apply, "last_os": read_last_os(files)}
    files.write(APPLIED_FILE, json.dumps(state))
    for name in reversed(to_revert):
        switch_files(files, name, "script", "saved")
    for name in to_apply:
        switch_files(files, name, "saved", "script")
    files.flush(MERGES_DIR)


def lock_out_last_os(files: Files) -> None:
    """Append "+" to the ID on the data disk, so that after a rollback k3s waits until its files have been put back.

    The file `final` has the same ID if that OS saved the user's data at its shutdown, and must keep matching.
    """
    last_os = read_last_os(files)
    for path in (DATA_ID, f"{USER_DATA_DIR}/final"):
        if last_os and files.read(path) == last_os:
            files.write(path, f"{last_os}+")


def switch_files(files: Files, name: str, old: str, new: str) -> None:
    """Replace the `old` version of each file of a merge by the `new` one. Edited files stay.

    The `old` version is copied to the merge's directory first, so that the switch can be reverted.
    """
    record = read_last_merge(files, [name])
    installed = record["installed"] if record else {}
    replaceable = sorted(installed.keys() - files.mount_points())  # a file may have moved to the data disk since
    unedited = [path for path in replaceable if files.fingerprint(path) == installed[path][old]]
    for path in unedited:
        try:
            if installed[path][old]:
                files.copy(path, f"{MERGES_DIR}/{name}/{old}{path}")
        except OSError:
            if old == "saved":  # a full disk must not prevent a rollback, and the other OS has the script's version
                raise
    files.flush(MERGES_DIR)
    for path in unedited:
        copies = (f"{MERGES_DIR}/{name}/{new}{path}", SCRIPT_FILES_DIR + path)
        if not installed[path][new]:
            files.remove(path)
        elif source := next((copy for copy in copies if files.fingerprint(copy) == installed[path][new]), ""):
            files.copy(source, path)
    for path, versions in installed.items():
        if is_below(path, ["/home"]) and versions["saved"]:
            remove_redundant_backups(files, path, versions.values())


def remove_redundant_backups(files: Files, path: str, fingerprints: Collection[str]) -> None:
    """Delete the copies that restoring /home has left next to a file, if the merge already keeps those versions."""
    directory, base = os.path.split(path)
    if base.startswith("."):  # the result of the run names these copies
        return
    for name in files.names(directory):
        if name.startswith(f"{base}.homelab-") and files.fingerprint(f"{directory}/{name}") in fingerprints:
            files.remove(f"{directory}/{name}")


def keep_differing(files: Files, checksums: dict[str, str]) -> dict[str, object]:
    """Copy the script's files that do not have these checksums to SCRIPT_FILES_DIR. Return them as `merge` does."""
    script = (files.read_json(SCRIPT_OUTPUT_FILE) or {"files": {}})["files"]
    differing = [path for path in checksums if path in script and not has_same_content(script[path], checksums[path])]
    in_use = [path for path in differing if files.fingerprint(path) == script[path]]
    for path in in_use:
        files.copy(path, SCRIPT_FILES_DIR + path)
    return {"kept": {path: SCRIPT_FILES_DIR + path for path in in_use}}


ACTIONS: dict[str, Callable[..., object]] = {
    "before-script": before_script,
    "after-script": after_script,
    "set-aside": set_aside,
    "merge": merge,
    "keep-differing": keep_differing,
}


def main(arguments_json: str) -> None:
    """Run the action that the command line names."""
    os.umask(0o077)
    try:
        print(json.dumps(ACTIONS[sys.argv[1]](Files(), **json.loads(arguments_json))))
    except OSError as failure:
        sys.exit(str(failure))
