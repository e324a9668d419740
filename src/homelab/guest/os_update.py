"""Installs Ubuntu updates in a VM and reboots it from the inside. Both can be repeated after an interruption."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, Misunderstood, Refused, TimedOut, Undecided
from homelab.guest.apt import AS_ROOT, apt_get, extract_error
from homelab.runtime.clock import Clock

TIMEOUT_S = 1800
"""The timeout for the updates, and for waiting on Ubuntu's automatic updates, which hold apt's lock."""
KEEP_CONFIG_FILES = "--force-confold"
"""Makes dpkg keep modified configuration files without prompting."""
UPGRADE = ("-o", f"Dpkg::Options::={KEEP_CONFIG_FILES}", "--with-new-pkgs", "upgrade")
REPAIR = ("-o", f"Dpkg::Options::={KEEP_CONFIG_FILES}", "--fix-broken", "install")
FETCHED = re.compile(r"^(Hit|Get):", re.MULTILINE)
COUNTS = re.compile(r"^(\d+) upgraded, (\d+) newly installed", re.MULTILINE)
REBOOT_REQUIRED = "/run/reboot-required"
"""Created by packages such as the kernel, and removed by a reboot."""
BOOT_ID = "/proc/sys/kernel/random/boot_id"


class OsUpdateResult(NamedTuple):
    """The result of updating an OS."""

    has_changed: bool
    """This update installed something."""
    needs_reboot: bool
    """A reboot is pending, possibly from an earlier update."""


def install_updates(shell: Shell, clock: Clock, say: Callable[[str], None]) -> OsUpdateResult:
    """Install all updates, and finish any that were interrupted. Raises HomelabError."""
    apt = partial(apt_get, shell, clock, timeout_s=TIMEOUT_S, lock_timeout_s=TIMEOUT_S, say=say)
    say(f"{shell.where}: looking for updates of Ubuntu")
    updated = apt("update")
    if not FETCHED.search(updated.stdout):
        cure = f"see whether it reaches the internet: {shell.login} 'sudo apt-get update'; then run again"
        raise HomelabError(f"{shell.where}: the list of updates cannot be fetched", extract_error(updated), cure)
    if "Failed to fetch" in updated.stderr or updated.exit_code:
        say(f"{shell.where}: not all sources of packages answer: {extract_error(updated)}")
    say(f"{shell.where}: installing updates of Ubuntu")
    result = apt(*UPGRADE)
    is_repaired = result.exit_code != 0
    if is_repaired:
        shell.run([*AS_ROOT, "dpkg", KEEP_CONFIG_FILES, "--configure", "-a"], timeout_s=TIMEOUT_S)
        apt(*REPAIR)
        result = apt(*UPGRADE)
    if result.exit_code:
        cure = f"look at it: {shell.login} 'df -h / /boot; sudo apt-get check'; then run again"
        raise HomelabError(f"{shell.where}: updates cannot be installed", extract_error(result), cure)
    counts = COUNTS.search(result.stdout)
    return OsUpdateResult(is_repaired or counts is None or counts.groups() != ("0", "0"), needs_reboot(shell))


def needs_reboot(shell: Shell) -> bool:
    """Check whether an update requires a reboot to take effect. Raises HomelabError."""
    result = shell.run([*AS_ROOT, "ls", REBOOT_REQUIRED])
    if result.exit_code and "No such file" not in result.stderr:
        cure = f"look at it: {shell.login} ls {REBOOT_REQUIRED}; then run again"
        raise Refused(f"{shell.where}: whether it needs a reboot is unknown", extract_error(result), cure, status=1)
    return result.exit_code == 0


def reboot(shell: Shell) -> str:
    """Reboot from inside the OS, so that Proxmox does not stop the VM. Return the boot ID from before the reboot.

    This does not wait. The reboot is complete when a new login finds a different boot ID. Raises HomelabError.
    """
    before = read_boot_id(shell)
    try:
        result = shell.run([*AS_ROOT, "systemctl", "reboot"])
    except (TimedOut, Undecided):  # the reboot closes the connection
        return before
    if result.exit_code and not result.is_inconclusive:
        cure = f"{shell.login} sudo reboot; then run again"
        raise Refused(f"{shell.where} does not reboot", extract_error(result), cure, status=result.exit_code)
    return before


def read_boot_id(shell: Shell) -> str:
    """Return the kernel's boot ID, which changes at each boot. Raises HomelabError."""
    value = shell.run(["cat", BOOT_ID]).stdout.strip()
    if not re.fullmatch(r"[0-9a-f-]{36}", value):
        cure = f"look at it: {shell.login} cat {BOOT_ID}; then run again"
        raise Misunderstood(f"{shell.where}: its boot ID is unknown", f"{BOOT_ID} holds {value[:80]!r}", cure)
    return value
