"""The network between pods, as far as a ping shows it: flannel's tunnel, and the faults of the network below it."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from pvelab.guest.defects import Defect
from pvelab.kubernetes.kube_flannel import BACKEND_TYPE

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.k3s.cluster import Cluster

CARD_MTU = 1500
_IP_HEADER_BYTES = 20
_ECHO_REQUEST = 8


class Tunnel(NamedTuple):
    """A backend of flannel that wraps the packets of pods in UDP."""

    interface: str
    port: int
    overhead_bytes: int


_TUNNELS = {"vxlan": Tunnel("flannel.1", 8472, 50), "wireguard": Tunnel("flannel-wg", 51820, 80)}


class TunnelEnd(NamedTuple):
    """flannel's interface on one machine. `network` is the first three numbers of its pods' addresses."""

    cluster: Cluster
    tunnel: Tunnel
    network: str


def find_tunnel_end(guest: GuestMachine) -> TunnelEnd | None:
    """Return the interface that k3s has created in this boot. It stays when k3s stops."""
    for cluster in guest.surroundings.clusters.by_hash.values():
        for node in cluster.store.list("nodes"):
            tunnel = _TUNNELS.get(node["metadata"].get("annotations", {}).get(BACKEND_TYPE))
            if tunnel and node["status"]["nodeInfo"]["bootID"] == guest.boot_id:
                return TunnelEnd(cluster, tunnel, node["spec"]["podCIDR"].rpartition(".")[0])
    return None


def answers_ping(source: GuestMachine, address: str, size: int) -> bool:
    """Check whether an IP packet of this size reaches the address, and its answer returns."""
    near = find_tunnel_end(source)
    for target in source.surroundings.machines():
        if target.is_paused:
            continue
        if target.address == address:
            return not target.defect_values(Defect.NO_PING) and _carries(source, target, size)
        far = find_tunnel_end(target)
        if near and far and far.cluster is near.cluster and address == f"{far.network}.0":
            is_blocked = any(
                near.tunnel.port in machine.defect_values(Defect.BLOCKED_UDP) for machine in (source, target)
            )
            return not is_blocked and _carries(source, target, size + near.tunnel.overhead_bytes)
    return False


def _carries(one: GuestMachine, other: GuestMachine, size: int) -> bool:
    limits = (*one.defect_values(Defect.PATH_MTU), *other.defect_values(Defect.PATH_MTU))
    return all(size <= limit for limit in limits if isinstance(limit, int))


@dataclass(slots=True)
class IcmpSocket:
    """A raw socket for ICMP. An answer arrives at once or never, so no time passes."""

    guest: GuestMachine
    _replies: list[bytes] = field(default_factory=list)

    def sendto(self, message: bytes, destination: tuple[str, int]) -> None:
        """Send a message. As in Linux, only an echo request with the right checksum is answered."""
        address, _ = destination
        is_valid = message[0] == _ECHO_REQUEST and int.from_bytes(message + bytes(len(message) % 2)) % 0xFFFF == 0
        if is_valid and answers_ping(self.guest, address, _IP_HEADER_BYTES + len(message)):
            header = b"\x45" + bytes(11) + socket.inet_aton(address) + bytes(4)
            self._replies.append(header + bytes(4) + message[4:])

    def recv(self, limit: int) -> bytes:
        if not self._replies:
            raise TimeoutError
        return self._replies.pop(0)[:limit]

    def settimeout(self, _timeout_s: float) -> None:
        """Do nothing, because `recv` never waits."""

    def close(self) -> None:
        self._replies.clear()
