"""What `init` knows about a Proxmox host, and about the network of its VM."""

import ipaddress
import re
from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import NamedTuple

from homelab import network_validator
from homelab.clients.proxmox.disks import DiskKind
from homelab.model import BridgeState, StorageState, VmConfig
from homelab.model.settings import NodeConfig
from homelab.vm_manager.preflight.capacity import MemorySupply

DEFAULT_BRIDGE = "vmbr0"
UNKNOWN_DISKS: Mapping[str, DiskKind] = MappingProxyType({})


class VmNetwork(NamedTuple):
    """A network, and as much of its addresses as is known."""

    name: str
    """As in NETWORK_IFACES_n, such as vmbr0, or vmbr0.40 for VLAN 40."""
    subnet: ipaddress.IPv4Network | None = None
    gateway: str = ""

    @classmethod
    def parse(cls, name: str, cidr: str, gateway: str) -> "VmNetwork":
        """Return the network of an interface. A subnet without room for a VM, or a gateway outside it, is unknown."""
        network = cls(name)
        with suppress(ValueError):
            subnet = ipaddress.IPv4Interface(cidr).network
            if subnet.num_addresses > 2:
                network = cls(name, subnet)
                if subnet[0] < ipaddress.IPv4Address(gateway) < subnet[-1]:
                    network = cls(name, subnet, gateway)
        return network


def to_network(interface: BridgeState) -> VmNetwork:
    return VmNetwork.parse(interface.name, interface.cidr, interface.gateway)


class DiscoveredNode(NamedTuple):
    """An online Proxmox host, and one VM that `init` proposes for it."""

    name: str
    host: str
    """The address at which this machine reaches the node."""
    address: str
    """Its address within the Proxmox cluster."""
    storage: StorageState
    """The best of `storages` for the VM's disk."""
    bridges: tuple[BridgeState, ...]
    storages: tuple[StorageState, ...] = ()
    thick_storages: frozenset[str] = frozenset()
    """The names of the storages that reserve the full size of a disk."""
    disk_kinds: Mapping[str, DiskKind] = UNKNOWN_DISKS
    """What each storage is on, if that is known."""
    vlans: tuple[BridgeState, ...] = ()
    memory: MemorySupply | None = None
    """None if it cannot be read."""
    vm_name: str = ""
    """Empty if this is the node's only VM, and has the default name."""
    is_renamed: bool = False
    """Another block of `.env` has the default name."""
    is_first_vm: bool = True
    """Only the first block of a node has its connection settings, storage and bridges."""
    first_block: NodeConfig | None = None
    """The node's first block, if `.env` has it already."""
    memory_mib: int = 0
    """The VM's part of the node's memory, or 0 for the default."""
    storage_parts: int = 1
    """The number of new VMs that share the free space of the storage."""
    existing_vm: VmConfig | None = None
    chosen_network: VmNetwork | None = None
    chosen_storage: StorageState | None = None
    """The storage that the owner has chosen, if any. The next two fields are likewise 0 unless they were chosen."""
    cores: int = 0
    disk_bytes: int = 0

    @property
    def label(self) -> str:
        return self.vm_name or self.name

    @property
    def bridge(self) -> BridgeState | None:
        """The bridge of the node's own network."""
        return self.find_bridge(self.own_interface.name) if self.own_interface else None

    @property
    def interfaces(self) -> list[BridgeState]:
        """The active bridges and the VLANs on them: vmbr0, then those with an address, then the others.

        SDN networks are left out, because the node has no address in them.
        """
        active = (one for one in (*self.bridges, *self.vlans) if one.is_active and not one.is_vnet)
        usable = (interface for interface in active if self.has_network(interface.name))
        return sorted(
            usable, key=lambda interface: (interface.name != DEFAULT_BRIDGE, not interface.cidr, interface.name)
        )

    @property
    def own_interface(self) -> BridgeState | None:
        """The interface with the node's address, otherwise one with a gateway, otherwise the first."""
        return min(
            self.interfaces,
            key=lambda interface: (not self.has_own_address(interface), not interface.gateway),
            default=None,
        )

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of the node and its interfaces, and the gateways of those and of the VM."""
        interfaces = (*self.bridges, *self.vlans)
        of_interfaces = (
            part for interface in interfaces for part in (interface.cidr.partition("/")[0], interface.gateway)
        )
        return (self.host, self.address, self.vm_network.gateway, *of_interfaces)

    @property
    def vm_network(self) -> VmNetwork:
        """The network that was chosen for the VM, and until then the node's own."""
        own = self.own_interface
        return self.chosen_network or (to_network(own) if own else VmNetwork(DEFAULT_BRIDGE))

    @property
    def network(self) -> ipaddress.IPv4Network | None:
        """The subnet for a static address of the VM, or None if it or its gateway is unknown."""
        return self.vm_network.subnet if self.vm_network.gateway else None

    def has_own_address(self, bridge: BridgeState) -> bool:
        return bridge.cidr.partition("/")[0] in (self.host, self.address)

    def find_bridge(self, network: str) -> BridgeState | None:
        """Return the active bridge that carries a network, such as vmbr0 for vmbr0.40."""
        name = network_validator.resolve_network(network, self.bridges).partition(",")[0]
        return next((bridge for bridge in self.bridges if bridge.name == name and bridge.is_active), None)

    def has_network(self, network: str) -> bool:
        return self.find_bridge(network) is not None

    def is_in(self, subnet: ipaddress.IPv4Network) -> bool:
        """Return whether the node itself has an address in the subnet."""
        return any(own.overlaps(subnet) for interface in self.interfaces if (own := to_network(interface).subnet))

    def lacks_memory(self, size_mib: int) -> bool:
        """Return whether the node is known to have less unassigned memory than that."""
        return self.memory is not None and self.memory.uncommitted_mib < size_mib

    def is_slow(self, storage: StorageState) -> bool:
        return self.disk_kinds.get(storage.name) in (DiskKind.HARD_DISK, DiskKind.USB)


def vm_names(node: DiscoveredNode) -> tuple[str, str]:
    """Return the default name of the node's VM, and a variant that ends in the last part of the node's address."""
    default_name = f"k3s-vm-{node.name}".lower()
    return default_name, f"{default_name}-{re.split('[.:]', node.address)[-1]}"
