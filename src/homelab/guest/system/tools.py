"""Installs rsync and cron, with which homelab keeps a VM's data. Debian's cloud image has neither."""

from collections.abc import Callable

from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed
from homelab.guest.system import apt
from homelab.guest.system.systemd import COMMAND_NOT_FOUND
from homelab.runtime.clock import Clock

PACKAGES = ("rsync", "cron")
CRONTAB = "/usr/bin/crontab"
"""Shows that the VM has cron or a replacement for it. apt would remove such a replacement to install cron."""


def list_missing(shell: Shell) -> list[str]:
    """Return those of PACKAGES that the VM lacks. Raises Failed."""
    rsync = checked.query(shell, ["rsync", "--version"], accept=checked.exit_codes(COMMAND_NOT_FOUND))
    is_installed = {"rsync": rsync.exit_code == 0, "cron": checked.exists(shell, CRONTAB)}
    return [package for package in PACKAGES if not is_installed[package]]


def install_missing(shell: Shell, clock: Clock, say: Callable[[str], None] = lambda _: None) -> dict[str, str]:
    """Install what the VM lacks, and return the reason for each package that failed. Raises Failed."""
    missing = list_missing(shell)
    # cron recommends a mail server.
    return apt.install(shell, missing, clock, say, options=["--no-install-recommends"]) if missing else {}


def require_rsync(shell: Shell, clock: Clock) -> None:
    """Install what the VM lacks. Raises NodeFailed if it still has no rsync, or Failed if a command cannot run."""
    if why := install_missing(shell, clock).get("rsync"):
        raise NodeFailed("cannot install rsync", why, f"{apt.DOWNLOAD_CURE} Then run again.")
