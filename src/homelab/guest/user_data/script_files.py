"""Runs the merge of a setup script's files with the user's data in a VM. The merge is files/merge_script_files.py.

All functions can be repeated, and raise Failed.
"""

import hashlib
import json
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Misunderstood, NodeFailed
from homelab.guest.files import read_file
from homelab.guest.storage.fstab import FstabEntry
from homelab.guest.user_data.fstab_merge import ScriptFstab
from homelab.guest.user_data.restore import MergedFiles
from homelab.runtime import safe_json

T = TypeVar("T")
TIMEOUT_S = 1800
LOCK = "/run/homelab-merge.lock"
"""The program keeps running in the VM if homelab is killed."""


def before_script(shell: Shell, digest: str) -> None:
    """Note the state of the OS, so that the changes of the scripts with this digest can be found later."""
    _run(shell, "before-script", bool, digest=digest)


def after_script(shell: Shell) -> bool:
    """Move a config.yaml that the scripts wrote to where k3s does not read it. Return whether there was one."""
    return _run(shell, "after-script", bool)


def set_aside(shell: Shell, data_dirs: Collection[str], mount_points: Collection[str]) -> ScriptFstab | None:
    """Move a new OS's files out of the way of the user's data. Return the script's change to fstab, if one has run."""

    def parse(document: Any) -> ScriptFstab | None:
        return ScriptFstab(document["before"], document["after"], dict(document["outdated"])) if document else None

    return _run(shell, "set-aside", parse, data_dirs=list(data_dirs), mount_points=list(mount_points))


def merge(shell: Shell, pod_dirs: Collection[str], entries: Mapping[str, FstabEntry]) -> MergedFiles:
    """Merge the files that were set aside and record the script's fstab `entries`, or revert a later OS's merge."""
    fstab_entries = {place: str(entry) for place, entry in entries.items()}
    return _run(shell, "merge", MergedFiles.from_json, pod_dirs=list(pod_dirs), fstab_entries=fstab_entries)


def keep_differing(shell: Shell, contents: Mapping[str, bytes]) -> MergedFiles:
    """Keep the script's versions of the files that are about to be replaced by different contents from a backup."""
    checksums = {path: hashlib.sha256(content).hexdigest() for path, content in contents.items()}
    return _run(shell, "keep-differing", MergedFiles.from_json, checksums=checksums)


def _run(shell: Shell, action: str, parse: Callable[[Any], T], **arguments: object) -> T:
    """Run an action of the program. Its arguments go through stdin, because an fstab entry may hold a password."""
    what = "cannot merge the files of the OS with the saved ones"
    program = f"{read_file('merge_script_files.py')}\nmain({json.dumps(arguments)!r})\n"
    command = ["flock", LOCK, "python3", "-I", "-", action]

    def merge_error(failure: checked.Failure) -> NodeFailed:
        result = failure.result
        why = result.stderr.strip().rpartition("\n")[2][-300:] or f"python3 exited with code {result.exit_code}"
        return NodeFailed(what, why, "Check that neither of the VM's disks is full, then run again.")

    output = checked.output(SudoRunner(shell), command, merge_error, stdin=program.encode(), timeout_s=TIMEOUT_S)
    try:
        return parse(safe_json.read(output))
    except (ValueError, TypeError, KeyError) as error:
        raise Misunderstood(what, f"the output of the step {action} is incomplete", "Run again.") from error
