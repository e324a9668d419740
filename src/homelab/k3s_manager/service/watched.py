"""The k3s service that a wait for a Ready node watches."""

from dataclasses import dataclass
from typing import Protocol

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import or_none
from homelab.guest.access.login import GuestAccess
from homelab.k3s_manager.service import install
from homelab.k3s_manager.service.unit_watch import ServiceState, read_service_state
from homelab.model import VmFacts
from homelab.model.settings import NodeConfig

LOGIN_DELAY_S = 60
"""Most nodes are Ready within this time after a boot, so that no login is needed."""


class Service(Protocol):
    """The k3s service of one machine. Both methods raise Failed."""

    def read_state(self) -> ServiceState | None:
        """Return the state of the unit, or None if it is unknown."""

    def read_log(self) -> str:
        """Return the end of the log."""


@dataclass(frozen=True, slots=True)
class StartedService:
    """A unit on a machine that homelab is logged in to."""

    shell: Shell
    unit: str
    since: str
    """Where its log begins, in the format of `journalctl --since`."""

    def read_state(self) -> ServiceState | None:
        return read_service_state(self.shell, self.unit)

    def read_log(self) -> str:
        return install.read_service_log(self.shell, self.unit, self.since)


class BootingService:
    """The k3s service of a VM that may still be booting. Nothing is known about it until a login succeeds.

    Unless there is a `shell`, logins are tried at growing intervals. The wait continues if they fail.
    """

    def __init__(self, context: Context, node: NodeConfig, vm: VmFacts, shell: Shell | None = None) -> None:
        self._context = context
        self._node = node
        self._vm = vm
        self._shell = shell
        self._service: StartedService | None = None
        self.is_inactive = False
        """At the last reading, systemd had not even tried to start k3s, as when a mount is missing."""
        self._delay_s = LOGIN_DELAY_S
        self._next_attempt_at = context.clock.now() + (0 if shell else LOGIN_DELAY_S)

    @property
    def has_responded(self) -> bool:
        return self._service is not None

    def read_state(self) -> ServiceState | None:
        clock = self._context.clock
        if self._service is None and clock.now() >= self._next_attempt_at:
            self._service = or_none(self._find_service)
            self._next_attempt_at = clock.now() + self._delay_s
            self._delay_s *= 2
        state = self._service.read_state() if self._service else None
        self.is_inactive = state is not None and state.state == "inactive"
        return state

    def read_log(self) -> str:
        return self._service.read_log() if self._service else ""

    def _find_service(self) -> StartedService | None:
        shell = self._shell or GuestAccess(self._context).connect_once(self._node, self._vm)
        unit = next(iter(install.read_unit_states(shell, self._vm.title)), "")
        return StartedService(shell, unit, install.read_vm_time(shell)) if unit else None
