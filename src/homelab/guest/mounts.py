"""Reads what is mounted in a VM, and writes its /etc/fstab."""

import hashlib
import logging
import re

from homelab.clients.ssh.files import FileTarget, SudoRunner, put_file
from homelab.clients.ssh.shell import Shell
from homelab.errors import Refused
from homelab.guest.fstab import DATA_MOUNT, FSTAB, misplaced_host_paths, parse_fstab, without_misplaced_host_paths

logger = logging.getLogger(__name__)


def read_mounts(shell: Shell) -> dict[str, str]:
    """Return the source of each mount in the VM, by mount point."""
    return {line.place: line.source for line in parse_fstab(shell.run(["cat", "/proc/mounts"]).stdout)}


def write_fstab(shell: Shell, text: str, path: str = FSTAB, *, like: str = FSTAB) -> None:
    """Write an fstab to `path` with the mode of the file `like`, since it may hold passwords. Raises HomelabError."""
    content = text.encode()
    target = FileTarget(path, hashlib.sha256(content).hexdigest(), f"{_mode(shell, like):04o}", 60)
    put_file(SudoRunner(shell), target, content)


def restrict_fstab(shell: Shell, like: str) -> None:
    """Remove the permissions from /etc/fstab that the file `like` does not have. Raises HomelabError."""
    current_mode = _mode(shell, FSTAB)
    new_mode = current_mode & _mode(shell, like)
    if new_mode != current_mode:
        _run(shell, ["chmod", f"{new_mode:04o}", FSTAB], f"cannot set the mode of {FSTAB}")


def remove_misplaced_mounts(shell: Shell, fstab: str) -> str:
    """Remove and unmount the directories of the data disk that hide a mount of the user. Raises HomelabError.

    `fstab` is the present text, and the new one is returned. The files in those directories stay on the data disk.
    """
    misplaced = misplaced_host_paths(fstab)
    if not misplaced:
        return fstab
    repaired = without_misplaced_host_paths(fstab)
    write_fstab(shell, repaired)
    # Reload first, or systemd would stop k3s together with a mount that it still requires.
    _run(shell, ["systemctl", "daemon-reload"], f"cannot reload {FSTAB}")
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
    what = f"cannot read the mode of {path}"
    printed = _run(shell, ["stat", "-L", "-c", "%a", path], what).strip()
    if not re.fullmatch(r"[0-7]{1,4}", printed):
        raise Refused(f"{shell.where}: {what}", f"stat printed {printed[:80]!r}", "Run again.", status=1)
    return int(printed, 8)


def _run(shell: Shell, command: list[str], what: str) -> str:
    result = SudoRunner(shell).run(command, timeout_s=120)
    if result.exit_code:
        raise Refused(f"{shell.where}: {what}", result.stderr.strip()[-300:], "Run again.", status=result.exit_code)
    return result.stdout
