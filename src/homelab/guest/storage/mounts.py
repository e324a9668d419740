"""Reads what is mounted in a VM, and writes its /etc/fstab."""

import hashlib
import logging
import re

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import FileTarget, SudoRunner, put_file
from homelab.clients.ssh.shell import Shell
from homelab.errors import Refused
from homelab.guest.storage.fstab import (
    DATA_MOUNT,
    FSTAB,
    misplaced_host_paths,
    parse_fstab,
    without_misplaced_host_paths,
)

logger = logging.getLogger(__name__)

STEP_TIMEOUT_S = 120


def read_mounts(shell: Shell) -> dict[str, str]:
    """Return the source of each mount in the VM, by mount point. Raises CheckFailed if they are unknown."""
    return {line.place: line.source for line in parse_fstab(checked.query(shell, ["cat", "/proc/mounts"]).stdout)}


def write_fstab(shell: Shell, text: str, path: str = FSTAB, *, like: str = FSTAB) -> None:
    """Write an fstab to `path` with the mode of the file `like`, since it may hold passwords. Raises Failed."""
    content = text.encode()
    target = FileTarget(path, hashlib.sha256(content).hexdigest(), f"{_mode(shell, like):04o}", 60)
    put_file(SudoRunner(shell), target, content)


def restrict_fstab(shell: Shell, like: str) -> None:
    """Remove the permissions from /etc/fstab that the file `like` does not have. Raises Failed."""
    current_mode = _mode(shell, FSTAB)
    new_mode = current_mode & _mode(shell, like)
    if new_mode != current_mode:
        error = checked.refused(f"{shell.where}: cannot set the mode of {FSTAB}", "Run again.")
        checked.output(SudoRunner(shell), ["chmod", f"{new_mode:04o}", FSTAB], error, timeout_s=STEP_TIMEOUT_S)


def remove_misplaced_mounts(shell: Shell, fstab: str) -> str:
    """Remove and unmount the directories of the data disk that hide a mount of the user. Raises Failed.

    `fstab` is the present text, and the new one is returned. The files in those directories stay on the data disk.
    """
    misplaced = misplaced_host_paths(fstab)
    if not misplaced:
        return fstab

    repaired = without_misplaced_host_paths(fstab)
    write_fstab(shell, repaired)
    # Reload first, or systemd would stop k3s together with a mount that it still requires.
    error = checked.refused(f"{shell.where}: cannot reload {FSTAB}", "Run again.")
    checked.output(SudoRunner(shell), ["systemctl", "daemon-reload"], error, timeout_s=STEP_TIMEOUT_S)

    devices = read_mounts(shell)
    for path in misplaced:
        is_mounted = path in devices and devices[path] == devices.get(DATA_MOUNT)
        is_busy = is_mounted and SudoRunner(shell).run(["umount", path]).exit_code != 0
        advice = "Reboot the VM to apply this. " if is_busy else "Restart the pods that use it. "
        warn_of_removed_mount(shell, path, advice)
    return repaired


def warn_of_removed_mount(shell: Shell, path: str, advice: str = "") -> None:
    message = "%s: removed the entry for %s from %s, because it hid your own mount. %sFiles written there are in %s."
    logger.warning(message, shell.where, path, FSTAB, advice, f"{DATA_MOUNT}{path}")


def _mode(shell: Shell, path: str) -> int:
    what = f"{shell.where}: cannot read the mode of {path}"
    command = ["stat", "-L", "-c", "%a", path]
    error = checked.refused(what, "Run again.")
    printed = checked.query(SudoRunner(shell), command, error, timeout_s=STEP_TIMEOUT_S).stdout.strip()
    if not re.fullmatch(r"[0-7]{1,4}", printed):
        raise Refused(what, f"stat printed {printed[:80]!r}", "Run again.", status=1)
    return int(printed, 8)
