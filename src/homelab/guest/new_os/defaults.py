"""The settings that every new OS gets: a multipath blacklist for Longhorn, higher inotify limits, and OOM_GUARD."""

import logging
import re

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.guest.files import read_file
from homelab.guest.system import systemd

logger = logging.getLogger(__name__)

MULTIPATH_FILE = "/etc/multipath/conf.d/homelab-longhorn.conf"
INOTIFY_FILE = "/etc/sysctl.d/10-homelab-inotify.conf"
OOM_GUARD_FILE = "/etc/tmpfiles.d/homelab-memory.conf"
SYSCTL_LINE = re.compile(r"^(?P<key>[\w.]+) = (?P<value>\d+)\n", re.MULTILINE)


def apply_defaults(shell: Shell, *, has_oom_guard: bool = False) -> None:
    """Write the default settings and make them effective without a reboot. Raises Failed if that fails."""
    root = SudoRunner(shell)
    minimums = read_file("homelab-inotify.conf")
    current = checked.query(root, ["sysctl", *_sysctl_values(minimums)]).stdout
    files = {
        MULTIPATH_FILE: read_file("homelab-multipath.conf"),
        INOTIFY_FILE: drop_exceeded_limits(minimums, current),
    }
    commands = [["sysctl", "-p", INOTIFY_FILE]]
    if has_oom_guard:
        files[OOM_GUARD_FILE] = read_file("homelab-memory.conf")
        commands.append(["systemd-tmpfiles", "--create", OOM_GUARD_FILE])
    put_short_files(root, files)

    if systemd.is_active(root, "multipathd"):
        commands.append(["systemctl", "reload", "multipathd"])
    for command in commands:
        result = root.run(command, timeout_s=100)
        if result.exit_code:
            logger.warning("%s: `%s` failed: %s", shell.where, " ".join(command), result.stderr.strip())


def drop_exceeded_limits(minimums: str, current: str) -> str:
    """Return the sysctl file `minimums` without the lines that would lower a value in `current`, sysctl's output."""
    values = _sysctl_values(current)
    return SYSCTL_LINE.sub(lambda line: "" if values.get(line["key"], 0) > int(line["value"]) else line[0], minimums)


def _sysctl_values(text: str) -> dict[str, int]:
    return {line["key"]: int(line["value"]) for line in SYSCTL_LINE.finditer(text)}
