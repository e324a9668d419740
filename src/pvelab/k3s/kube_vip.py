"""kube-vip in ARP mode, which adds the API's address to a network card of one server.

Its pods and the time of a failover are not emulated.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.kubernetes.kube_objects import Document

NAME = "kube-vip-ds"
NAMESPACE = "kube-system"


def build_daemon_set(address: str, interface: str) -> Document:
    variables = [{"name": "address", "value": address}, {"name": "vip_interface", "value": interface}]
    container = {"name": "kube-vip", "image": "ghcr.io/kube-vip/kube-vip", "env": variables}
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {"template": {"spec": {"hostNetwork": True, "containers": [container]}}},
    }


@dataclass(slots=True, eq=False)
class KubeVip:
    """The election among the servers. Its DaemonSet names one network card for all of them, or none."""

    address: str
    machines: Callable[[], list[GuestMachine]]
    _leader: str | None = None

    def holder(self) -> str | None:
        """Return the own address of the server that holds the virtual one. A leader stays for as long as it can."""
        able = self.list_candidates()
        if self._leader not in able:
            self._leader = next(iter(able), None)
        return self._leader

    def list_candidates(self) -> list[str]:
        """Return the own addresses of the servers on which kube-vip works."""
        return [machine.address for machine in self.machines() if self._can_lead(machine)]

    def _can_lead(self, machine: GuestMachine) -> bool:
        """The leader renews a Lease through its own server, so nobody holds the address while the API is down."""
        endpoint = machine.surroundings.clusters.endpoints.get(machine.address)
        if endpoint is None or not endpoint.is_available:
            return False
        daemon_set = endpoint.cluster.store.find("daemonsets", NAME, NAMESPACE)
        if daemon_set is None or not machine.has_pods:
            return False
        (container,) = daemon_set["spec"]["template"]["spec"]["containers"]
        named = {entry["value"] for entry in container["env"] if entry["name"] == "vip_interface"}
        return named <= {nic.name for nic in machine.hardware.nics}
