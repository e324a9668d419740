"""Reads the state of the k3s systemd unit, and judges from several readings whether it stays up."""

from collections.abc import Callable
from typing import NamedTuple

from homelab.clients.ssh.shell import Shell
from homelab.runtime.clock import Clock

MAX_EXITS = 3
"""After this many exits, k3s has failed. One is normal if a server loses leadership."""


class ServiceState(NamedTuple):
    """The state of the k3s systemd unit."""

    state: str
    invocation: str
    """Changes with each start."""
    restarts: int
    """The number of automatic restarts."""


def read_service_state(shell: Shell, unit: str) -> ServiceState | None:
    """Return the unit's state, or None if systemd does not report it. Raises Failed."""
    result = shell.run(["systemctl", "show", "-p", "NRestarts,ActiveState,InvocationID", f"{unit}.service"])
    values = dict(line.partition("=")[::2] for line in result.stdout.splitlines())
    restarts = values.get("NRestarts", "0")
    if "ActiveState" not in values or not restarts.isdecimal():
        return None
    return ServiceState(values["ActiveState"], values.get("InvocationID", ""), int(restarts))


class UnitWatch:
    """Follows one unit. Exits from before the first reading do not count, since their cause may be gone."""

    def __init__(self, read: Callable[[], ServiceState | None], clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._latest: ServiceState | None = None
        self._changed_at = clock.now()
        self._fewest_restarts: int | None = None
        """The lowest count of restarts in any reading, from which exits are counted. systemd may reset that count."""

    def poll(self) -> None:
        """Take a new reading. Raises what `read` raises."""
        state = self._read()
        if state != self._latest:
            self._latest = state
            self._changed_at = self._clock.now()
        if state and (self._fewest_restarts is None or state.restarts < self._fewest_restarts):
            self._fewest_restarts = state.restarts

    @property
    def is_active(self) -> bool:
        return self._latest is not None and self._latest.state == "active"

    @property
    def is_given_up(self) -> bool:
        """Whether systemd no longer restarts k3s."""
        return self._latest is not None and self._latest.state == "failed"

    @property
    def invocation(self) -> str:
        return self._latest.invocation if self._latest else ""

    @property
    def unchanged_s(self) -> float:
        """For how long the unit has had the same state and InvocationID."""
        return self._clock.now() - self._changed_at

    @property
    def has_failed(self) -> bool:
        """Whether k3s keeps exiting, or systemd has given up on it."""
        if self._latest is None or self._fewest_restarts is None:
            return False
        return self.is_given_up or self._latest.restarts - self._fewest_restarts >= MAX_EXITS
