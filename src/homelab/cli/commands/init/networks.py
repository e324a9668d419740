"""Chooses the network for the VMs from those of the hosts and their guests. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from homelab.cli.commands.init.hosts import DiscoveredNode, VmNetwork, to_network
from homelab.model import NET_KEY, parse_property_string
from homelab.model.settings import NodeConfig
from homelab.planning.specification.values import name_network
from homelab.vm_manager.preflight.addresses import GuestNetwork

OWN = ""
"""Stands for each host's own network, which may have another name on every host."""


class NetworkOption(NamedTuple):
    """A network that the VMs could use."""

    name: str
    guest_count: int


@dataclass(frozen=True)
class HomeNetworks:
    """What the hosts and the guests of a Proxmox cluster, and the blocks of `.env`, reveal about its networks."""

    hosts: Sequence[DiscoveredNode]
    guests: Sequence[GuestNetwork]
    is_standalone: bool
    blocks: Sequence[NodeConfig] = ()

    @cached_property
    def options(self) -> list[NetworkOption]:
        """The hosts' own network and those of the guests, with the best one first.

        The best is the hosts' own if any guest uses it. Otherwise it is the most common network of the guests that
        suits all hosts, if there is one.
        """
        by_guest = [[(self._name_option(guest, card), card) for card in _list_cards(guest)] for guest in self.guests]
        guest_counts = Counter(name for cards in by_guest for name in {name for name, _ in cards})
        # A guest with several cards and no gateway is probably a router, whose networks may include the uplink.
        votes = Counter(name for cards in by_guest for name, card in cards if len(cards) == 1 or card.gateway)

        names = [name for name in guest_counts if name != OWN and self._can_connect_vms(name)]
        names.sort(key=lambda name: (-votes[name], not self._describe(name).gateway, name))
        preferred = [] if guest_counts[OWN] else [name for name in names if votes[name] and self._suits_all_hosts(name)]
        return [NetworkOption(name, guest_counts[name]) for name in dict.fromkeys([*preferred[:1], OWN, *names])]

    def look_up(self, name: str, host: DiscoveredNode) -> VmNetwork:
        """Return the network as this host has it, or the host's own network if it lacks that one.

        An interface of the host in the same subnet counts as that network, even under another name.
        """
        if name != OWN:
            subnet = self._describe(name).subnet
            in_same_subnet = [
                interface.name for interface in host.interfaces if subnet and to_network(interface).subnet == subnet
            ]
            name = in_same_subnet[0] if in_same_subnet and name not in in_same_subnet else name
        return self._describe(name, host) if host.has_network(name) else self._own_networks[host.name]

    def find_by_address(self, address: str) -> VmNetwork | None:
        return next((network for network in self._known if _is_in(address, network.subnet)), None)

    @cached_property
    def _known(self) -> list[VmNetwork]:
        """Each network with a known subnet. Those with a gateway come first, and otherwise the most common ones."""
        of_blocks = [_parse_card(block.bridges[0], block.ip_config) for block in self.blocks]
        of_hosts = [to_network(interface) for host in self.hosts for interface in host.interfaces]
        of_guests = [card for guest in self.guests for card in _list_cards(guest)]
        networks = [*of_blocks, *(network for network, _ in Counter([*of_hosts, *of_guests]).most_common())]
        return sorted((network for network in networks if network.subnet), key=lambda network: not network.gateway)

    def _describe(self, name: str, host: DiscoveredNode | None = None) -> VmNetwork:
        """Return the network with this name. Its subnet and gateway come from `host`, or else from the known ones."""
        own = [to_network(interface) for interface in host.interfaces if interface.name == name] if host else []
        known = [*own, *self._known]
        subnet = next((network.subnet for network in known if network.name == name and network.subnet), None)
        gateway = next((one.gateway for one in known if one.gateway and _is_in(one.gateway, subnet)), "")
        return VmNetwork(name, subnet, gateway)

    @cached_property
    def _own_networks(self) -> dict[str, VmNetwork]:
        return {host.name: self._find_own_network(host) for host in self.hosts}

    def _find_own_network(self, host: DiscoveredNode) -> VmNetwork:
        """Return the network with the host's address or, if that has no gateway, one with a private gateway.

        The address may be in a network that only connects the hosts, and a public gateway may be the provider's.
        """
        own = self._describe(host.vm_network.name, host)
        routed = (network for network in map(to_network, host.interfaces) if network.gateway)
        return own if own.gateway else next((one for one in routed if IPv4Address(one.gateway).is_private), own)

    def _name_option(self, guest: GuestNetwork, card: VmNetwork) -> str:
        """Return the name of the card's network, or OWN if that is the network of the guest's host."""
        own = self._own_networks
        networks = [own[guest.row.node]] if guest.row.node in own else own.values()
        return OWN if any(card.name == network.name for network in networks) else card.name

    def _can_connect_vms(self, name: str) -> bool:
        """Return whether a host has the network. A bridge without a port cannot connect the VMs of several hosts."""
        bridges = [bridge for host in self.hosts if (bridge := host.find_bridge(name))]
        return bool(bridges) and (self.is_standalone or not any(bridge.is_internal for bridge in bridges))

    def _suits_all_hosts(self, name: str) -> bool:
        """Return whether every host has the network. A bridge without a port must be known to lead somewhere."""
        bridges = [host.find_bridge(name) for host in self.hosts]
        return all(bridge and (self._describe(name).gateway or not bridge.is_internal) for bridge in bridges)


def _list_cards(guest: GuestNetwork) -> Iterator[VmNetwork]:
    """Yield the network of each card. A container has its address in the card's settings, and a VM in ipconfigN."""
    for key, text in guest.settings.items():
        if NET_KEY.fullmatch(key) and (name := name_network(text)):
            # VLAN 1 is the untagged network.
            yield _parse_card(name.removesuffix(".1"), guest.settings.get(key.replace("net", "ipconfig"), text))


def _parse_card(name: str, ip_config: str) -> VmNetwork:
    options = parse_property_string(ip_config)
    return VmNetwork.parse(name, options.get("ip", ""), options.get("gw", ""))


def _is_in(address: str, subnet: IPv4Network | None) -> bool:
    return subnet is not None and IPv4Address(address) in subnet
