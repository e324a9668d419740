"""Runs apt in VMs, waiting for its lock and installing the packages that are available."""

import re
from collections.abc import Callable, Sequence

from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.errors import run_hint
from homelab.runtime.clock import Backoff, Clock, Wait, wait_for

AGENT_PACKAGE = "qemu-guest-agent"
SERVICES = {"open-iscsi": ("enable", "--now", "iscsid"), AGENT_PACKAGE: ("start", AGENT_PACKAGE)}
"""The systemctl arguments to run after installing a package.

Longhorn requires a running iscsid. At later boots, udev starts the guest agent.
"""
LOCK_TIMEOUT_S = 120
"""How long to wait for apt's lock. Ubuntu installs updates automatically soon after the first boot."""
INSTALL_TIMEOUT_S = 900
START_TIMEOUT_S = 100
"""Longer than the 90 s that systemd waits for a device to appear."""
AS_ROOT = ("sudo", "-n", "env", "LC_ALL=C", "DEBIAN_FRONTEND=noninteractive", "NEEDRESTART_SUSPEND=1")
APT = (
    *AS_ROOT,
    *("apt-get", "-q", "-y"),
    *("-o", "DPkg::Lock::Timeout=10", "-o", "Acquire::Retries=0", "-o", "Acquire::http::Timeout=10"),
)


def install(shell: Shell, packages: Sequence[str], clock: Clock) -> dict[str, str]:
    """Install packages and start their services. Return the reason for each package that failed.

    If apt cannot install them together, finish any interrupted installation and try each package separately. Waits
    while another program holds apt's lock. Raises HomelabError if that takes too long or the connection is lost.
    """
    updated = apt_get(shell, clock, "update")
    missing = {}
    if apt_get(shell, clock, "install", *packages).exit_code:
        shell.run([*AS_ROOT, "dpkg", "--configure", "-a"], timeout_s=INSTALL_TIMEOUT_S)
        for package in packages:
            result = apt_get(shell, clock, "install", package)
            if result.exit_code:
                missing[package] = extract_error(updated, result)
    for package in packages:
        service = SERVICES.get(package.partition("=")[0])
        if service and package not in missing:
            result = shell.run(["sudo", "-n", "systemctl", *service], timeout_s=START_TIMEOUT_S)
            if result.exit_code:
                missing[package] = extract_error(result)
    return missing


def apt_get(
    shell: Shell,
    clock: Clock,
    *args: str,
    timeout_s: float = INSTALL_TIMEOUT_S,
    lock_timeout_s: float = LOCK_TIMEOUT_S,
    say: Callable[[str], None] = lambda _: None,
) -> CommandResult:
    """Run apt-get, and retry while another program holds its lock. Each wait is reported. Raises HomelabError."""

    def run() -> CommandResult:
        result = shell.run([*APT, *args], timeout_s=timeout_s)
        if is_locked(result):
            say(f"{shell.where}: waiting for the apt lock: {extract_error(result)}")
        return result

    cure = run_hint(
        "Check which process holds the lock, then run again:", f"{shell.login} \"pgrep -a 'apt|dpkg|unattended'\""
    )
    wait = Wait("apt is locked by another process", lock_timeout_s, clock, cure, Backoff(first_s=5, longest_s=10))
    return wait_for(run, lambda attempt: not is_locked(attempt), wait, extract_error)


def is_locked(result: CommandResult) -> bool:
    """Check whether apt failed with `Could not get lock` or `Unable to acquire the dpkg frontend lock`."""
    return result.exit_code != 0 and re.search(r"^E: .*\block\b", result.stderr, re.MULTILINE) is not None


def extract_error(*results: CommandResult) -> str:
    """Return apt's first error or failed download of a package list, or else the last line on stderr."""
    for result in results:
        if match := re.search(r"^(?:E: |W: (?=Failed to fetch))(.+)$", result.stderr, re.MULTILINE):
            return " ".join(match[1].split())
    last = results[-1]
    return (last.stderr.strip().splitlines() or [f"exit code {last.exit_code}"])[-1]
