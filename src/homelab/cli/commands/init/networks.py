"""Chooses the network for the VMs from those of the hosts and their guests. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from homelab.cli.commands.init.defaults import DiscoveredNode, VmNetwork, to_network
from homelab.model import NET_KEY, parse_property_string
from homelab.planning.values import name_network
from homelab.vm_manager.preflight.addresses import GuestNetwork

OWN = ""
"""Stands for each host's own network, which may have another name on every host."""


class NetworkOption(NamedTuple):
    """A network that the VMs could use."""

    name: str
    guest_count: int


class HomeNetworks(NamedTuple):
    """What the hosts and the guests of a Proxmox cluster reveal about its networks."""

    hosts: Sequence[DiscoveredNode]
    guests: Sequence[GuestNetwork]
    is_standalone: bool

    def list_options(self) -> list[NetworkOption]:
        """Return the hosts' own network, those of the guests and that of a default route, with the best one first.

        That is the hosts' own, unless there are guests and none of them uses it.
        """
        by_guest = [[(self._name_option(guest, card), card) for card in _list_cards(guest)] for guest in self.guests]
        counts = Counter(name for cards in by_guest for name in {name for name, _ in cards})
        # A guest with several cards and no gateway is probably a router, whose networks may include the uplink.
        votes = Counter(name for cards in by_guest for name, card in cards if len(cards) == 1 or card.gateway)
        with_gateway = {name for cards in by_guest for name, card in cards if card.gateway}
        routed = (
            one.name for host in self.hosts for one in host.interfaces if one.gateway and one != host.own_interface
        )
        names = [name for name in {*counts, *routed} if name != OWN and self._can_connect_vms(name)]
        names.sort(key=lambda name: (-votes[name], name not in with_gateway, name))
        is_own_avoided = not counts[OWN] and any(votes[name] for name in names)
        return [NetworkOption(name, counts[name]) for name in ([*names, OWN] if is_own_avoided else [OWN, *names])]

    def look_up(self, name: str, host: DiscoveredNode) -> VmNetwork:
        """Return that network as the host has it, or otherwise its own. Fill in what other hosts and guests know."""
        if not host.has_network(name):
            name = host.vm_network.name
        own = [to_network(interface) for interface in host.interfaces if interface.name == name]
        of_hosts = [to_network(interface) for other in self.hosts for interface in other.interfaces]
        of_guests = [card for guest in self.guests for card in _list_cards(guest)]
        known = [network for network, _ in Counter([*of_hosts, *of_guests]).most_common() if network.subnet]
        same_name = sorted((network for network in known if network.name == name), key=lambda one: not one.gateway)
        subnet = next((network.subnet for network in (*own, *same_name) if network.subnet), None)
        gateways = (network.gateway for network in (*own, *known) if _is_in(network.gateway, subnet))
        return VmNetwork(name, subnet, next(gateways, ""))

    def _name_option(self, guest: GuestNetwork, card: VmNetwork) -> str:
        """Return the name of the card's network, or OWN if that is the network of the guest's host."""
        hosts = [host for host in self.hosts if host.name == guest.row.node] or self.hosts
        return OWN if any(card.name == host.vm_network.name for host in hosts) else card.name

    def _can_connect_vms(self, name: str) -> bool:
        """Return whether a host has the network. A bridge without a port cannot connect the VMs of several hosts."""
        bridges = [bridge for host in self.hosts if (bridge := host.find_bridge(name))]
        return bool(bridges) and (self.is_standalone or not any(bridge.is_internal for bridge in bridges))


def _list_cards(guest: GuestNetwork) -> Iterator[VmNetwork]:
    """Yield the network of each card. A container has its address in the card's settings, and a VM in ipconfigN."""
    for key, text in guest.settings.items():
        if NET_KEY.fullmatch(key) and (name := name_network(text)):
            options = parse_property_string(guest.settings.get(key.replace("net", "ipconfig"), text))
            # VLAN 1 is the untagged network.
            yield VmNetwork.parse(name.removesuffix(".1"), options.get("ip", ""), options.get("gw", ""))


def _is_in(address: str, subnet: IPv4Network | None) -> bool:
    with suppress(ValueError):
        return subnet is not None and IPv4Address(address) in subnet
    return False
