"""keepalived in a guest: one VRRP instance with one address, which forwards to the k3s server of its holder.

The election is not played packet by packet. An instance can take the address TAKEOVER_S after its start, as long as its
own k3s is ready. The real times and the health check are tested on real guests.
"""

from __future__ import annotations

import re
import socket
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TYPE_CHECKING

from pvelab.guest.defects import Defect
from pvelab.guest.timestamps import timestamp

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.guest.systemd import Run

PROGRAM = "/usr/sbin/keepalived"
DEFAULT_CONFIG = "/etc/keepalived/keepalived.conf"
TAKEOVER_S = 6.0
"""The first health check, and three missed advertisements."""
VRRP_PROTOCOL = 112
_CONFIG_ERROR = 6
_CORDON = "node.kubernetes.io/unschedulable"
_SERVICELB_LABEL = "svccontroller.k3s.cattle.io/svcname"


@dataclass(slots=True, eq=False)
class Keepalived:
    """One run of the program."""

    run: Run
    address: str = ""
    label: str = ""
    router_id: int = 0
    tracks_k3s: bool = False
    tracks_penalty: bool = False
    preempts: bool = True
    started_at: float = 0.0
    is_master: bool = False

    def start(self) -> None:
        guest = self.run.guest
        argv = self.run.argv
        path = argv[argv.index("--use-file") + 1] if "--use-file" in argv else DEFAULT_CONFIG
        text = guest.files.read(path).decode() if guest.files.is_file(path) else ""
        router = re.search(r"virtual_router_id (\d+)", text)
        address = re.search(r"virtual_ipaddress \{\s*([\d.]+)(?:.* label (\S+))?", text)
        if not (router and address):
            self.run.exited(_CONFIG_ERROR)
            return
        self.address = address[1]
        self.label = address[2] or ""
        self.router_id = int(router[1])
        self.tracks_k3s = "track_script" in text
        self.tracks_penalty = "track_file" in text
        self.preempts = "nopreempt" not in text
        self.started_at = guest.clock.now()
        clusters = guest.surroundings.clusters
        clusters.vrrp.instances.append(self)
        clusters.forward(self.address, lambda: clusters.vrrp.holder_of(self.address))
        self.run.ready()

    def stop(self) -> None:
        instances = self.run.guest.surroundings.clusters.vrrp.instances
        if self in instances:
            instances.remove(self)

    def pause(self) -> None:
        """Do nothing, because `is_eligible` looks at the machine."""

    resume = pause

    @property
    def is_eligible(self) -> bool:
        guest = self.run.guest
        endpoint = guest.surroundings.clusters.endpoints.get(guest.address)
        is_ready = not self.tracks_k3s or (endpoint is not None and endpoint.is_available)
        return is_ready and not guest.is_paused and guest.clock.now() >= self.started_at + TAKEOVER_S

    @property
    def penalty(self) -> int:
        """Return what homelab's check subtracts from the priority. A cordon takes effect after TAKEOVER_S."""
        guest = self.run.guest
        endpoint = guest.surroundings.clusters.endpoints.get(guest.address)
        node = endpoint.cluster.store.find("nodes", endpoint.node_name) if endpoint else None
        if not (self.tracks_penalty and endpoint and node):
            return 0
        noticed = timestamp(endpoint.cluster.timer.now() - TAKEOVER_S)
        taints = node["spec"].get("taints", [])
        is_cordoned = any(taint["key"] == _CORDON and taint.get("timeAdded", "") <= noticed for taint in taints)
        has_servicelb = any(
            container["ready"]
            for pod in endpoint.cluster.store.list("pods", None, f"spec.nodeName={endpoint.node_name}")
            if _SERVICELB_LABEL in pod["metadata"].get("labels", {})
            for container in pod["status"].get("containerStatuses", [])
        )
        return (10 if is_cordoned else 0) + (0 if has_servicelb else 20)

    @property
    def rank(self) -> tuple[bool, int, bool]:
        """The lowest rank wins. A master yields only to an instance that preempts and has a lower penalty."""
        return not (self.is_master or self.preempts), self.penalty, not self.is_master

    @property
    def is_isolated(self) -> bool:
        """Check whether a firewall keeps the advertisements of the others from this machine."""
        return bool(self.run.guest.defect_values(Defect.NO_VRRP))


@dataclass(slots=True, eq=False)
class Vrrp:
    """All instances of keepalived on the emulated network."""

    instances: list[Keepalived] = field(default_factory=list)

    def masters(self) -> list[Keepalived]:
        """Return the instances that hold their address: one for each router ID."""
        taken: set[int] = set()
        for instance in sorted(self.instances, key=lambda one: one.rank):
            instance.is_master = instance.is_eligible and (instance.is_isolated or instance.router_id not in taken)
            if instance.is_master:
                taken.add(instance.router_id)
        return [instance for instance in self.instances if instance.is_master]

    def holder_of(self, address: str) -> str | None:
        """Return the own address of the machine that holds a virtual one."""
        return next((master.run.guest.address for master in self.masters() if master.address == address), None)

    def held_by(self, guest: GuestMachine) -> list[Keepalived]:
        return [master for master in self.masters() if master.run.guest is guest]


def open_vrrp_socket(guest: GuestMachine) -> SimpleNamespace:
    """Return a raw socket that receives one advertisement of each master, and then times out."""
    masters = [] if guest.defect_values(Defect.NO_VRRP) else guest.surroundings.clusters.vrrp.masters()

    def receive(_limit: int) -> bytes:
        if not masters:
            raise TimeoutError
        return _advertisement(masters.pop())

    return SimpleNamespace(setsockopt=lambda *_: None, settimeout=lambda _: None, recv=receive)


def _advertisement(master: Keepalived) -> bytes:
    """Return an IPv4 packet of VRRP version 2, without checksums. Source: RFC 3768, section 5."""
    header = bytes([0x45, 0xC0, 0, 40, 0, 0, 0, 0, 255, VRRP_PROTOCOL, 0, 0])
    route = socket.inet_aton(master.run.guest.address) + socket.inet_aton("224.0.0.18")
    vrrp = bytes([0x21, master.router_id, 100, 1, 0, 1, 0, 0]) + socket.inet_aton(master.address) + bytes(8)
    return header + route + vrrp
