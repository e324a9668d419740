"""Decides which of the proposed VMs keep their address, which use DHCP, and which get a free address."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Interface

from homelab.cli.commands.init.addresses import addresses_in, allocate_addresses, ip_config
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.hosts import DiscoveredNode
from homelab.cli.commands.init.networks import HomeNetworks
from homelab.cli.commands.init.node_keys import DHCP, ExistingNodes
from homelab.config.parsers import BadValue
from homelab.errors import Failed
from homelab.planning.specification.vm_spec import static_address
from homelab.runtime.thread_pool import ThreadPool
from homelab.vm_manager.preflight.addresses import find_address_holder, read_neighbours

MAX_PARALLEL_PINGS = 8


@dataclass(frozen=True)
class AddressChooser:
    """Chooses the addresses for every proposal of one `init`, and remembers which ones it has probed."""

    discovery: ClusterDiscovery
    hosts: Sequence[DiscoveredNode]
    others: ExistingNodes
    """The VMs that `.env` has already."""
    networks: HomeNetworks
    virtual_ips: Collection[str] = ()
    _holders: dict[str, str] = field(default_factory=dict)

    def choose_ip_configs(self, nodes: Sequence[DiscoveredNode], first_address: str) -> dict[str, str]:
        """Return CLOUD_IP_CONFIG_n for each VM by label. A missing or empty value means DHCP.

        `first_address` is the owner's choice: an address, DHCP, or empty. An existing VM keeps its address.
        """
        others = self.others
        kept = self._read_existing_ip_configs(nodes)
        new = [node for node in nodes if node.label not in kept]

        if others.nodes and not others.have_static_addresses and first_address in ("", DHCP):
            return {}  # the VMs in `.env` use DHCP, and the new ones do the same
        if first_address == DHCP or not new:
            return kept | {node.label: DHCP for node in new if others.nodes}
        if others.nodes and not first_address:
            return kept | self._continue_after_others(new)

        addresses = self._allocate(new, first_address)
        return kept | {node.label: ip_config(node, addresses[node.label]) for node in new if node.label in addresses}

    def _read_existing_ip_configs(self, nodes: Sequence[DiscoveredNode]) -> dict[str, str]:
        """Return the value for each VM that exists in Proxmox, by label. It is empty unless the address is static."""
        by_name = {
            guest.row.name.lower(): guest.settings for guest in self.networks.guests if not guest.row.is_container
        }
        current = {
            node.label: by_name[name].get("ipconfig0", "")
            for node in nodes
            for name in self.discovery.possible_vm_names(node)
            if name in by_name
        }
        return {label: text if static_address(text) else "" for label, text in current.items()}

    def _continue_after_others(self, nodes: Sequence[DiscoveredNode]) -> dict[str, str]:
        """Return a value for each added VM, with the next free address after those of the VMs in `.env`."""
        taken = set(self.taken)
        ip_configs = {}
        for node in nodes:
            ip_configs[node.label] = self.others.ip_config_for(node, taken, self.find_holders)
            taken |= addresses_in([ip_configs[node.label]])
        return ip_configs

    def _allocate(self, nodes: Sequence[DiscoveredNode], first: str) -> Mapping[str, IPv4Interface]:
        """Return free addresses, from `first` on if it is given. Raise BadValue if that is in use or unsuitable."""
        taken = (self.taken - {first}) | self.others.addresses  # `first` is probed, unless `.env` has it
        addresses = allocate_addresses(nodes, taken, self.find_holders, first)

        if first and first not in (str(address.ip) for address in addresses.values()):
            holder = self.find_holders([first])[0] or "a Proxmox host, your router or a setting in .env"
            raise BadValue(f"{holder} already uses that address", f"another address, or {DHCP}")
        if first and len(addresses) < sum(node.network is not None for node in nodes):
            raise BadValue(f"there are not enough free addresses after {first}", f"a lower address, or {DHCP}")
        return addresses

    @cached_property
    def taken(self) -> set[str]:
        """The addresses that are known to be in use without probing them."""
        first = self.discovery.first_host
        taken = self.others.addresses | {member.address for member in first.members}
        taken |= {address for guest in self.networks.guests for address in guest.addresses}
        taken |= {address for host in self.hosts for address in host.addresses}
        taken |= addresses_in([self.discovery.general.k3s.virtual_ip or "", *self.virtual_ips])
        with suppress(Failed):
            taken |= read_neighbours(first.pve, first.name)
        return taken

    def find_holders(self, addresses: Sequence[str]) -> list[str]:
        """Return the machine that uses each address, or "" if it is free. Each address is probed only once."""
        first = self.discovery.first_host
        port = self.discovery.general.ssh.guest_port
        guests = self.networks.guests
        unknown = [address for address in addresses if address not in self._holders]
        with ThreadPool(MAX_PARALLEL_PINGS) as pool:
            holders = pool.map(lambda one: find_address_holder(one, first.pve, first.name, port, guests), unknown)
            self._holders.update(zip(unknown, holders, strict=True))
        return [self._holders[address] for address in addresses]
