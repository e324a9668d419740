"""kube-vip in ARP mode, which adds the API's address to a network card of one server.

Its pods and the time of a failover are not emulated.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine


@dataclass(slots=True, eq=False)
class KubeVip:
    """The election among the servers. One DaemonSet names the `interface` for all of them."""

    address: str
    interface: str
    machines: Callable[[], list[GuestMachine]]
    _leader: str | None = None

    def holder(self) -> str | None:
        """Return the own address of the server that holds the virtual one. A leader stays for as long as it can."""
        able = [machine.address for machine in self.machines() if self._can_lead(machine)]
        if self._leader not in able:
            self._leader = next(iter(able), None)
        return self._leader

    def _can_lead(self, machine: GuestMachine) -> bool:
        """The leader renews a Lease through its own server, so nobody holds the address while the API is down."""
        endpoint = machine.surroundings.clusters.endpoints.get(machine.address)
        if endpoint is None or not endpoint.is_available:
            return False
        return machine.has_pods and any(nic.name == self.interface for nic in machine.hardware.nics)
