"""The local network as the nodes see it: the machines on their bridges, and their neighbour tables."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from pvelab.guest.guests import Guests
from pvelab.guest.machine import GuestMachine, Nic
from pvelab.network.iproute import Neighbour, link_local
from pvelab.proxmox.rules import drives
from pvelab.proxmox.state import Node, World

FRESH_S = 60.0
"""An entry that nothing has confirmed for so long is stale. Linux makes that 15 to 45 s by chance (arp(7))."""
ANSWERING = ("REACHABLE", "PERMANENT")
Key = tuple[str, str]
"""Name of the node, and address."""


@dataclass(frozen=True, slots=True)
class Present:
    """A machine that is on, as a node can find it."""

    neighbour: Neighbour
    machine: GuestMachine | Node

    @property
    def answers(self) -> bool:
        """Whether the machine responds, which a paused one does not."""
        return not (isinstance(self.machine, GuestMachine) and self.machine.is_paused)


@dataclass(slots=True, eq=False)
class Neighbourhood:
    """The machines on the bridges, and each node's table of those with which it has exchanged packets.

    A machine that has only booted and used DHCP is in no table. A `planted` entry that is REACHABLE represents an
    unrelated machine that responds.
    """

    world: Callable[[], World]
    guests: Callable[[], Guests]
    planted: dict[Key, Neighbour] = field(default_factory=dict)
    _met: dict[Key, tuple[Neighbour, float]] = field(default_factory=dict)

    def clear(self) -> None:
        """Forget everything."""
        self.planted.clear()
        self._met.clear()

    def seen_by(self, node: Node) -> Sequence[Neighbour]:
        """Return the node's neighbour table. Machines that are gone remain as STALE."""
        now, name = node.clock.now(), node.hostname
        met = {
            key: replace(one, state="REACHABLE" if now - met_at < FRESH_S else "STALE")
            for key, (one, met_at) in self._met.items()
            if met_at >= node.booted_at
        }
        return [one for key, one in {**met, **self.planted}.items() if key[0] == name]

    def ping(self, node: Node, address: str, device: str = "") -> bool:
        """Return whether an address responds, optionally on one bridge, and update the node's table."""
        key = (node.hostname, address)
        if key in self.planted and self.planted[key].state in ANSWERING:
            return True
        if self.find(node, address, device):
            return True
        device = device or next(one.name for one in node.interfaces.values() if one.cidr)
        self.planted[key] = replace(self.planted.get(key, Neighbour(address, device, "")), mac="", state="FAILED")
        return False

    def find(self, node: Node, address: str, device: str = "") -> GuestMachine | Node | None:
        """The machine that answers a node at an address."""
        for one in self._present(node):
            is_there = one.neighbour.address == address and device in ("", one.neighbour.device)
            if is_there and one.answers and (node.has_ipv6 or ":" not in address):
                self.planted.pop((node.hostname, address), None)
                self._met[node.hostname, address] = (one.neighbour, node.clock.now())
                return one.machine
        return None

    def forget(self, addresses: Collection[str]) -> None:
        """Remove these addresses from the tables of all nodes."""
        self._met = {key: one for key, one in self._met.items() if key[1] not in addresses}

    def _present(self, node: Node) -> Iterator[Present]:
        """List the addresses in use on the node's bridges.

        Bridges with the same name are connected, and the first bridge also reaches every machine that is not a VM.
        """
        bridges = {name: one for name, one in node.interfaces.items() if one.is_active}
        world, guests = self.world(), self.guests()
        for vm in world.vms.values():
            machine = guests.machine_if_on(vm)
            for nic in machine.hardware.nics if machine else ():
                card = drives.parse_net(world, vm.config.get(nic.card, ""))
                is_connected = "tag" not in card and card.get("link_down", "0") == "0"
                if machine and is_connected and card.get("bridge") in bridges:
                    yield from (Present(one, machine) for one in _neighbours(nic, card["bridge"]))
        first = next((name for name, one in bridges.items() if one.cidr), "")
        for machine in guests.powered_outside() if first else ():
            yield from (Present(one, machine) for nic in machine.hardware.nics for one in _neighbours(nic, first))
        for other in world.nodes.values() if first else ():
            if other.is_up and other is not node:
                for address in (other.address, link_local(other.mac).local):
                    yield Present(Neighbour(address, first, other.mac), other)


def _neighbours(nic: Nic, bridge: str) -> list[Neighbour]:
    return [Neighbour(address, bridge, nic.mac) for address in (nic.address, nic.link_local) if address]
