"""Runs apt in VMs, waiting for its lock and installing the packages that are available."""

import re
from collections.abc import Callable, Sequence

from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.errors import LAST_SEEN, TimedOut, run_hint
from homelab.runtime.clock import Clock, Timer, show_timer
from homelab.runtime.durations import format_duration

AGENT_PACKAGE = "qemu-guest-agent"
SERVICES = {"open-iscsi": ("enable", "--now", "iscsid"), AGENT_PACKAGE: ("start", AGENT_PACKAGE)}
"""The systemctl arguments to run after installing a package.

Longhorn requires a running iscsid. At later boots, udev starts the guest agent.
"""
LOCK_TIMEOUT_S = 600
"""How long to wait for apt's lock. Ubuntu installs updates automatically soon after the first boot."""
LOCK_POLL_S = 10
LOCKED = re.compile(r"^E: (Could not get lock |.*is another process using it)", re.MULTILINE)
INSTALL_TIMEOUT_S = 900
START_TIMEOUT_S = 100
"""Longer than the 90 s that systemd waits for a device to appear."""
AS_ROOT = ("sudo", "-n", "env", "LC_ALL=C", "DEBIAN_FRONTEND=noninteractive", "NEEDRESTART_SUSPEND=1")
APT = (
    *AS_ROOT,
    *("apt-get", "-q", "-y"),
    *("-o", "DPkg::Lock::Timeout=10", "-o", "Acquire::http::Timeout=10"),
)
DOWNLOAD_CURE = "Check that the VM can reach its package mirror."


class AptLocked(TimedOut):
    """Another program has held apt's lock for too long. Nothing is wrong with the packages or the OS."""


class AptGet:
    """Runs apt-get in one VM. All its commands together wait at most `lock_timeout_s` for apt's locks.

    It retries them itself, because apt's own lock timeout does not apply to `update` or to downloads.
    """

    def __init__(
        self,
        shell: Shell,
        clock: Clock,
        say: Callable[[str], None],
        *,
        timeout_s: float = INSTALL_TIMEOUT_S,
        lock_timeout_s: float = LOCK_TIMEOUT_S,
    ) -> None:
        self._shell = shell
        self._clock = clock
        self._say = say
        self._timeout_s = timeout_s
        self._lock_timeout_s = lock_timeout_s
        self._waited_s = 0.0

    def run(self, *args: str) -> CommandResult:
        """Return the result of the first attempt that gets the lock. Raises AptLocked or Failed."""
        while True:
            started_at = self._clock.now()
            result = self._shell.run([*APT, *args], timeout_s=self._timeout_s)
            if result.exit_code == 0 or not LOCKED.search(result.stderr):
                return result

            if self._waited_s >= self._lock_timeout_s:
                raise self._locked_error(result)
            if not self._waited_s:
                self._say(f"waiting for the apt lock: {extract_error(result)}")
            with show_timer(Timer("", started_at - self._waited_s, self._lock_timeout_s)):
                self._clock.sleep(LOCK_POLL_S)
            self._waited_s += max(self._clock.now() - started_at, LOCK_POLL_S)

    def _locked_error(self, result: CommandResult) -> AptLocked:
        why = f"timed out after {format_duration(self._lock_timeout_s)}; {LAST_SEEN}{extract_error(result)}"
        cure = run_hint(
            "Check which process holds the lock, then run again:",
            f"{self._shell.ssh_command} \"pgrep -a 'apt|dpkg|unattended'\"",
        )
        return AptLocked("apt is locked by another process", why, cure)


def install(
    shell: Shell,
    packages: Sequence[str],
    clock: Clock,
    say: Callable[[str], None] = lambda _: None,
    *,
    options: Sequence[str] = (),
) -> dict[str, str]:
    """Install packages and start their services. Return the reason for each package that failed.

    If apt cannot install them together, finish any interrupted installation and try each package separately. Waits
    while another program holds apt's lock. Raises AptLocked if that takes too long, or Failed.
    """
    apt_get = AptGet(shell, clock, say)
    updated = apt_get.run("update")
    missing = {}
    if apt_get.run(*options, "install", *packages).exit_code:
        shell.run([*AS_ROOT, "dpkg", "--configure", "-a"], timeout_s=INSTALL_TIMEOUT_S)
        for package in packages:
            result = apt_get.run(*options, "install", package)
            if result.exit_code:
                missing[package] = extract_error(updated, result)

    for package in packages:
        service = SERVICES.get(package.partition("=")[0])
        if service and package not in missing:
            result = shell.run(["sudo", "-n", "systemctl", *service], timeout_s=START_TIMEOUT_S)
            if result.exit_code:
                missing[package] = extract_error(result)
    return missing


def extract_error(*results: CommandResult) -> str:
    """Return apt's first error or failed download of a package list, or else the last line on stderr."""
    for result in results:
        if match := re.search(r"^(?:E: |W: (?=Failed to fetch))(.+)$", result.stderr, re.MULTILINE):
            return " ".join(match[1].split())
    last = results[-1]
    return (last.stderr.strip().splitlines() or [f"exit code {last.exit_code}"])[-1]
