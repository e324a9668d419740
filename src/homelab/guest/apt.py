"""Runs apt in VMs: waits while its lock is held, and installs what can be had."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from homelab.clients.ssh.shell import Result, Shell
from homelab.runtime.clock import Clock, Pace, Wait, wait_for

AGENT = "qemu-guest-agent"
SERVICES = {"open-iscsi": ("enable", "--now", "iscsid"), AGENT: ("start", AGENT)}
"""Arguments of systemctl. Longhorn wants iscsid to run; the agent is started by udev at later boots."""
LOCK_TIMEOUT_S = 120
"""How long to wait for apt's lock: Ubuntu installs updates by itself soon after the first boot."""
INSTALL_TIMEOUT_S = 900
START_TIMEOUT_S = 100
"""More than systemd's own 90 s for a device that does not appear."""
AS_ROOT = ("sudo", "-n", "env", "LC_ALL=C", "DEBIAN_FRONTEND=noninteractive", "NEEDRESTART_SUSPEND=1")
APT = (
    *AS_ROOT,
    *("apt-get", "-q", "-y"),
    *("-o", "DPkg::Lock::Timeout=10", "-o", "Acquire::Retries=0", "-o", "Acquire::http::Timeout=10"),
)


def install(shell: Shell, packages: Sequence[str], clock: Clock) -> dict[str, str]:
    """Install packages and start their services. Returns those that cannot be had, with the reason.

    If apt fails to install them together, an installation that was cut off is finished, and each package is tried by
    itself. Waits while another program holds apt's lock. Raises HomelabError if that takes too long, or if the
    connection is lost.
    """
    updated = apt_get(shell, clock, "update")
    missing = {}
    if apt_get(shell, clock, "install", *packages).exit_code:
        shell.run([*AS_ROOT, "dpkg", "--configure", "-a"], timeout_s=INSTALL_TIMEOUT_S)
        for package in packages:
            result = apt_get(shell, clock, "install", package)
            if result.exit_code:
                missing[package] = reason(updated, result)
    for package in packages:
        service = SERVICES.get(package.partition("=")[0])
        if service and package not in missing:
            result = shell.run(["sudo", "-n", "systemctl", *service], timeout_s=START_TIMEOUT_S)
            if result.exit_code:
                missing[package] = reason(result)
    return missing


def apt_get(
    shell: Shell,
    clock: Clock,
    *words: str,
    timeout_s: float = INSTALL_TIMEOUT_S,
    lock_timeout_s: float = LOCK_TIMEOUT_S,
    say: Callable[[str], None] = lambda _: None,
) -> Result:
    """Run apt-get, again while its lock is held by another program, which `say` is told. Raises HomelabError."""

    def run() -> Result:
        result = shell.run([*APT, *words], timeout_s=timeout_s)
        if is_locked(result):
            say(f"{shell.where}: waiting until apt is free: {reason(result)}")
        return result

    cure = f"see what uses it: {shell.login} \"pgrep -a 'apt|dpkg|unattended'\"; then run again"
    wait = Wait("apt is not free", lock_timeout_s, clock, cure, Pace(first_s=5, longest_s=10))
    return wait_for(run, lambda seen: not is_locked(seen), wait, reason)


def is_locked(result: Result) -> bool:
    """Did apt fail with `Could not get lock` or `Unable to acquire the dpkg frontend lock`?"""
    return result.exit_code != 0 and re.search(r"^E: .*\block\b", result.stderr, re.MULTILINE) is not None


def reason(*results: Result) -> str:
    """The first error of apt, or a package list that it could not download; else the last line on stderr."""
    for result in results:
        if found := re.search(r"^(?:E: |W: (?=Failed to fetch))(.+)$", result.stderr, re.MULTILINE):
            return " ".join(found[1].split())
    last = results[-1]
    return (last.stderr.strip().splitlines() or [f"exit code {last.exit_code}"])[-1]
