"""Watches k3s start on a VM's new OS, and decides whether that OS is unable to run it."""

import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from homelab.clients.ssh.shell import Shell
from homelab.k3s_manager.service import known_errors
from homelab.k3s_manager.service.install import read_service_log, read_unit_states
from homelab.runtime.clock import Clock

POLL_S = 5
STABLE_S = 10
"""k3s reports that it is up before all of its components are, so it has to stay up for this long."""
QUIET_S = 45
"""A k3s that has neither come up nor exited within this time is waiting for something, such as quorum."""
WATCH_TIMEOUT_S = 240
MAX_EXITS = 3
"""After this many exits, the failure is considered persistent."""
WAITS_FOR_OTHERS = re.compile(
    r"deadline exceeded|context canceled|timed out|i/o timeout|connection refused|no route to host"
    r"|leaderelection lost|etcdserver: |panic: unreachable"
)
"""Exit reasons that are caused by other servers or by an external datastore."""
ROUTINE = re.compile(r"Consumed |Scheduled restart job|^(Failed to start|Starting|Stopped) k3s")
"""What systemd logs about any failed start."""
REASON_LINES = 3


class ServiceState(NamedTuple):
    """The state of the k3s systemd unit."""

    state: str
    invocation: str
    """Changes with each start."""
    restarts: int
    """The number of automatic restarts."""


def detect_start_failure(shell: Shell, title: str, since: str, clock: Clock) -> str:
    """Return the end of k3s' log if the OS cannot run k3s. Return "" if k3s runs, waits, or fails for another reason.

    `since` is the time of the start, in the format of `journalctl --since`. Raises HomelabError.
    """
    for unit in read_unit_states(shell, title):
        if shell.run(["systemctl", "is-enabled", f"{unit}.service"]).exit_code:
            continue
        if keeps_exiting(partial(_read_service, shell, unit), clock):
            return find_os_failure(read_service_log(shell, unit, since))
    return ""


def keeps_exiting(read: Callable[[], ServiceState | None], clock: Clock) -> bool:
    """Poll the unit until it is stable or has exited repeatedly. `read` returns None if the state is unknown."""
    started_at = clock.now()
    changed_at = started_at
    first: ServiceState | None = None
    previous: ServiceState | None = None
    while clock.now() - started_at < WATCH_TIMEOUT_S:
        service = read()
        first = first or service
        if service != previous:
            previous = service
            changed_at = clock.now()
        if service and first and (service.state == "failed" or service.restarts - first.restarts >= MAX_EXITS):
            return True
        if clock.now() - changed_at >= (STABLE_S if service and service.state == "active" else QUIET_S):
            return False
        clock.sleep(POLL_S)
    return False


def find_os_failure(journal: str) -> str:
    """Return the lines that end the log of a k3s which keeps exiting, or "" if another OS would not help."""
    lines = [line.strip() for line in journal.splitlines() if line.strip() and not line.startswith("-- ")]
    exits = [line for line in lines if known_errors.is_exit(line)]
    recognized = exits or [line for line in lines if known_errors.match_error(line)]
    if not recognized:  # k3s was not even run, as when an ExecStartPre command fails
        informative = [line for line in lines if not ROUTINE.search(line)]
        return "; ".join(map(known_errors.extract_message, informative[-REASON_LINES:]))
    error = known_errors.match_error(recognized[-1])
    if error is None or not (error.is_crash or error.depends_on_os) or WAITS_FOR_OTHERS.search(recognized[-1]):
        return ""
    return known_errors.extract_message(recognized[-1])


def _read_service(shell: Shell, unit: str) -> ServiceState | None:
    result = shell.run(["systemctl", "show", "-p", "ActiveState,InvocationID,NRestarts", f"{unit}.service"])
    values = dict(line.partition("=")[::2] for line in result.stdout.splitlines())
    if not values.get("NRestarts", "").isdecimal():
        return None
    return ServiceState(values.get("ActiveState", ""), values.get("InvocationID", ""), int(values["NRestarts"]))
