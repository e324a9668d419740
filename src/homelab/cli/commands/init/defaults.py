"""The defaults that `init` proposes for each VM (storage, bridge, address), and the text of `.env`. Pure functions."""

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from types import MappingProxyType
from typing import NamedTuple

from homelab import network_validator
from homelab.clients.proxmox.disks import DiskKind
from homelab.model import GIB, BridgeState, StorageState, VmConfig, VmRow
from homelab.model.settings import ApiToken, NodeConfig
from homelab.planning.specification.data_disk import split_disk_size
from homelab.runtime.invocation import program_command
from homelab.vm_manager.preflight.capacity import MemorySupply
from homelab.vm_manager.preflight.storage import DIRECTORY_KINDS, accepts_vm_disks, reserved_bytes

# --- one node ---------------------------------------------------------------------------------------------------------


DEFAULT_BRIDGE = "vmbr0"
COMMON_NODE_NAMES = ("pve", "proxmox")
"""Host names that many people keep when they install Proxmox."""
MIN_DISK_BYTES = 16 * GIB
SPARE_OS_DISKS = 2
"""A rebuild creates an OS disk and keeps the old one, which may still exist at the next rebuild."""
SLOWNESS = {DiskKind.HARD_DISK: 1, DiskKind.USB: 2}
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
    """An online Proxmox node, and one VM that `init` proposes for it."""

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
        """The active bridges and the VLANs on them, with vmbr0 first. SDN networks have no address of the node."""
        active = (one for one in (*self.bridges, *self.vlans) if one.is_active and not one.is_vnet)
        usable = (interface for interface in active if self.has_network(interface.name))
        return sorted(
            usable, key=lambda interface: (interface.name != DEFAULT_BRIDGE, not interface.cidr, interface.name)
        )

    @property
    def own_interface(self) -> BridgeState | None:
        """The interface with the node's address, otherwise one with a gateway, otherwise the first."""
        return min(self.interfaces, key=lambda one: (not self.has_own_address(one), not one.gateway), default=None)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of the node and its interfaces, and the gateways of those and of the VM."""
        interfaces = (*self.bridges, *self.vlans)
        of_interfaces = (part for one in interfaces for part in (one.cidr.partition("/")[0], one.gateway))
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
        return self.disk_kinds.get(storage.name) in SLOWNESS


def best_storage(
    storages: Iterable[StorageState], disk_kinds: Mapping[str, DiskKind] = UNKNOWN_DISKS
) -> StorageState | None:
    """Return the storage with the most free space that accepts VM disks, or None.

    Shared storages rank last, because etcd is slow and fragile on a NAS. Above them rank the storages that are known to
    be on USB or hard disks, and then directories, which may be backup disks. If no storage accepts disks, return a
    directory storage on which that can be enabled.
    """

    def rank(storage: StorageState) -> tuple[int, bool, int, str]:
        slowness = SLOWNESS.get(disk_kinds.get(storage.name, DiskKind.SSD), 0)
        return -slowness, storage.kind not in DIRECTORY_KINDS, storage.free_bytes, storage.name

    active = [storage for storage in storages if storage.is_enabled and storage.is_active]
    usable = [storage for storage in active if accepts_vm_disks(storage)] or [
        storage for storage in active if storage.kind in DIRECTORY_KINDS
    ]
    if local := [storage for storage in usable if not storage.is_shared and has_room(storage)]:
        return max(local, key=rank)
    return max(usable, key=lambda storage: (storage.free_bytes, storage.name), default=None)


def has_room(storage: StorageState) -> bool:
    """Return whether there is enough free space for a small VM and its next OS disk."""
    return storage.free_bytes >= 2 * MIN_DISK_BYTES


def reduced_disk_size(storage: StorageState, wanted_bytes: int, *, is_thick: bool = False) -> str:
    """Return a smaller size such as 100G if the desired size does not fit.

    Return an empty string if it fits or the storage is too full. With `is_thick`, the storage reserves the full size of
    each disk, so the disks of later rebuilds need space too.
    """
    if is_thick:
        return _thick_disk_size(storage, wanted_bytes)
    fitting_gib = storage.free_bytes * 8 // 10 // (10 * GIB) * 10
    return f"{fitting_gib}G" if storage.free_bytes < wanted_bytes and fitting_gib * GIB >= MIN_DISK_BYTES else ""


def _thick_disk_size(storage: StorageState, wanted_bytes: int) -> str:
    """Find the largest size that leaves room for the spare OS disks, or else the smallest usable size."""
    smallest_gib = MIN_DISK_BYTES // GIB
    if _reserved_bytes(storage, wanted_bytes) <= storage.free_bytes:
        return ""
    if min(storage.free_bytes, wanted_bytes) <= MIN_DISK_BYTES:
        return ""
    largest_gib = min(storage.free_bytes, wanted_bytes) // (10 * GIB) * 10
    sizes_gib = range(largest_gib, smallest_gib, -10)
    fitting_gib = (size for size in sizes_gib if _reserved_bytes(storage, size * GIB) <= storage.free_bytes)
    return f"{next(fitting_gib, smallest_gib)}G"


def _reserved_bytes(storage: StorageState, size_bytes: int) -> int:
    """Estimate what a VM of this size and its spare OS disks reserve on a thick storage."""
    nominal_bytes = size_bytes + SPARE_OS_DISKS * split_disk_size(size_bytes).system_bytes
    return reserved_bytes(storage, nominal_bytes)


# --- addresses --------------------------------------------------------------------------------------------------------


MAX_PROBED = 64
"""The maximum number of addresses to probe in one network."""
FindHolders = Callable[[Sequence[str]], Sequence[str]]
"""Returns, for each address, the machine that uses it, or an empty string if it is free."""


def allocate_addresses(
    nodes: Iterable[DiscoveredNode], taken: Collection[str], find_holders: FindHolders, first: str = ""
) -> Mapping[str, ipaddress.IPv4Interface]:
    """Return a free address for each VM, by label. Nodes whose network is unknown are omitted.

    Use the highest free addresses of the network, or count upwards from `first` if it is given.
    """
    by_network: dict[ipaddress.IPv4Network, list[DiscoveredNode]] = {}
    for node in nodes:
        if node.network:
            by_network.setdefault(node.network, []).append(node)
    used = {*taken, *(address for group in by_network.values() for node in group for address in node.addresses)}
    assigned: dict[str, ipaddress.IPv4Interface] = {}
    for network, group in by_network.items():
        start = ipaddress.IPv4Address(first) if first else None
        end = network.num_addresses - 1
        from_start = range(max(int(start) - int(network[0]), 1), end) if start and start in network else ()
        candidates = (str(network[index]) for index in from_start or range(end - 1, 0, -1))
        free = find_free_addresses((address for address in candidates if address not in used), len(group), find_holders)
        used.update(free)
        addresses = sorted(ipaddress.IPv4Interface((address, network.prefixlen)) for address in free)
        assigned |= dict(zip((node.label for node in group), addresses, strict=False))
    return assigned


def ip_config(node: DiscoveredNode, address: ipaddress.IPv4Interface) -> str:
    """Return the value of CLOUD_IP_CONFIG_n for a static address."""
    return f"ip={address},gw={node.vm_network.gateway}"


def find_free_addresses(candidates: Iterator[str], count: int, find_holders: FindHolders) -> list[str]:
    """Return the first `count` unused addresses. There may be fewer, because at most MAX_PROBED are probed."""
    candidates = islice(candidates, MAX_PROBED)
    free: list[str] = []
    while probed := list(islice(candidates, count - len(free))):
        free += [address for address, holder in zip(probed, find_holders(probed), strict=True) if not holder]
    return free


# --- the file ---------------------------------------------------------------------------------------------------------


UNQUOTED = re.compile(r"[\w./:@%+,=!~*-]*")


class EnvSetting(NamedTuple):
    """A line of `.env`."""

    key: str
    value: str
    """If empty, the line is commented out."""
    reason: str = ""
    """An optional comment above the line."""


EnvBlock = Sequence[EnvSetting]
"""Settings that are written together, without blank lines between them."""


def token_block(token: ApiToken, reason: str) -> EnvBlock:
    return [EnvSetting("API_TOKEN", f"{token.user}!{token.token_id}={token.secret.reveal()}", reason)]


def vm_names(node: DiscoveredNode) -> tuple[str, str]:
    """Return the default name of the node's VM, and a variant that ends in the last part of the node's address."""
    default_name = f"k3s-vm-{node.name}".lower()
    return default_name, f"{default_name}-{re.split('[.:]', node.address)[-1]}"


def unique_vm_name_block(node: DiscoveredNode, guests: Iterable[VmRow]) -> EnvBlock:
    """Return a setting for a unique VM name if the node has a common name that another machine may share."""
    default_name, unique_name = vm_names(node)
    if (
        node.name not in COMMON_NODE_NAMES
        or not node.address
        or any(guest.name.lower() == default_name for guest in guests)
    ):
        return []
    return [
        EnvSetting(
            "VM_NAME_1",
            unique_name,
            f"VM name that is unique in the k3s cluster, even if another machine is also named {node.name}",
        )
    ]


def render_env(blocks: Iterable[EnvBlock], day: str, written_by: str = "init") -> str:
    """Return the text of the whole file. `day` is the date in its header."""
    lines = [
        f"# Written by homelab {written_by} on {day}.",
        f"# To list all settings, run: {program_command()} init --example",
    ]
    for block in filter(None, blocks):
        lines += ["", *render_block(block)]
    return "\n".join([*lines, ""])


def render_block(block: EnvBlock) -> list[str]:
    """Return the lines of a block, with each setting below its comment."""
    lines = []
    for setting in block:
        if setting.reason:
            lines.append(f"# {setting.reason}")
        lines.append(f"{setting.key}={_quote_value(setting.value)}" if setting.value else f"# {setting.key}=")
    return lines


def _quote_value(value: str) -> str:
    if UNQUOTED.fullmatch(value):
        return value
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"
