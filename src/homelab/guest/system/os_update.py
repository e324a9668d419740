"""Installs Ubuntu updates in a VM and reboots it from the inside. Both can be repeated after an interruption."""

import logging
import re
from collections.abc import Callable
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Failed, Misunderstood, Refused, TimedOut, Undecided, run_hint
from homelab.guest.system.apt import AS_ROOT, AptGet, extract_error
from homelab.runtime.clock import Clock

logger = logging.getLogger(__name__)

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
    """Install all updates, and finish any that were interrupted. Raises Failed."""
    apt = AptGet(shell, clock, say, timeout_s=TIMEOUT_S, lock_timeout_s=TIMEOUT_S).run

    say("checking for Ubuntu updates")
    updated = apt("update")
    if not FETCHED.search(updated.stdout):
        cure = run_hint(
            "Check that the VM can reach the internet, then run again:", f"{shell.ssh_command} 'sudo apt-get update'"
        )
        raise Failed(f"{shell.where}: cannot download the package lists", extract_error(updated), cure)
    if "Failed to fetch" in updated.stderr or updated.exit_code:
        logger.warning("%s: some package sources are unavailable: %s", shell.where, extract_error(updated))

    say("installing Ubuntu updates")
    result = apt(*UPGRADE)
    is_repaired = result.exit_code != 0
    if is_repaired:
        shell.run([*AS_ROOT, "dpkg", KEEP_CONFIG_FILES, "--configure", "-a"], timeout_s=TIMEOUT_S)
        apt(*REPAIR)
        result = apt(*UPGRADE)
    if result.exit_code:
        cure = run_hint(
            "Check the disk space and the packages, then run again:",
            f"{shell.ssh_command} 'df -h / /boot; sudo apt-get check'",
        )
        raise Failed(f"{shell.where}: cannot install the updates", extract_error(result), cure)

    counts = COUNTS.search(result.stdout)
    has_changed = is_repaired or counts is None or counts.groups() != ("0", "0")
    return OsUpdateResult(has_changed, needs_reboot(shell))


def needs_reboot(shell: Shell) -> bool:
    """Check whether an update requires a reboot to take effect. Raises Failed."""
    cure = run_hint("Check the file, then run again:", f"{shell.ssh_command} ls {REBOOT_REQUIRED}")
    error = checked.refused(f"{shell.where}: cannot check whether a reboot is required", cure)
    return checked.exists(SudoRunner(shell), REBOOT_REQUIRED, error)


def read_reboot_request_time(shell: Shell) -> int | None:
    """Return the Unix time since which a reboot is required, or None if none is. Raises Failed.

    Each further update writes the file again, so its creation time (%W) counts. If the kernel does not record that
    time, stat prints 0 for it, and the time of the last change (%Y) is used instead.
    """
    result = checked.query(SudoRunner(shell), ["stat", "-c", "%W %Y", REBOOT_REQUIRED], accept=checked.missing_paths)
    return min(map(int, re.findall(r"\b[1-9][0-9]{0,11}\b", result.stdout)), default=None)


def reboot(shell: Shell) -> str:
    """Reboot from inside the OS, so that Proxmox does not stop the VM. Return the boot ID from before the reboot.

    This does not wait. The reboot is complete when a new login finds a different boot ID. Raises Failed.
    """
    before = read_boot_id(shell)
    try:
        result = shell.run([*AS_ROOT, "systemctl", "reboot"])
    except (TimedOut, Undecided):  # the reboot closes the connection
        return before
    if result.exit_code and not result.is_inconclusive:
        cure = run_hint("Reboot the VM manually, then run again:", f"{shell.ssh_command} sudo reboot")
        raise Refused(f"cannot reboot {shell.where}", extract_error(result), cure, status=result.exit_code)
    return before


def read_boot_id(shell: Shell) -> str:
    """Return the kernel's boot ID, which changes at each boot. Raises Failed."""
    value = shell.run(["cat", BOOT_ID]).stdout.strip()
    if not re.fullmatch(r"[0-9a-f-]{36}", value):
        cure = run_hint("Check the file, then run again:", f"{shell.ssh_command} cat {BOOT_ID}")
        raise Misunderstood(f"{shell.where}: cannot read the boot ID", f"{BOOT_ID} contains {value[:80]!r}", cure)
    return value
