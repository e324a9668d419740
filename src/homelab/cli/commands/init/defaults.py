"""What `init` proposes: a storage, a bridge and an address for each VM, and the text of the first `.env`. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from homelab.model import GIB, BridgeState, StorageState, VmRow
from homelab.model.settings import ApiToken
from homelab.planning.data_disk import shared
from homelab.runtime.invocation import as_called
from homelab.vm_manager.preflight.storage import FOLDERS, takes_disks

# --- one node ---------------------------------------------------------------------------------------------------------


USUAL_BRIDGE = "vmbr0"
INSTALLED_NAMES = ("pve", "proxmox")
"""What many leave a machine to be called when they install Proxmox."""
MIN_DISK_BYTES = 16 * GIB
SPARE_OS_DISKS = 2
"""A rebuild creates an OS disk and keeps the old one, which may still exist at the next rebuild."""
ZFS_OVERHEAD = 1.1
"""A thick ZFS volume also reserves space for metadata, and ZFS keeps some for itself. RAIDZ can need much more."""


class FoundNode(NamedTuple):
    """An online node. `host` is where this machine reaches it, `address` is its address in the Proxmox cluster.

    `storage` is the one for the VM's disk, the best of its `storages`. `thick_storages` names those that reserve the
    whole size of a disk.
    """

    name: str
    host: str
    address: str
    storage: StorageState
    bridges: tuple[BridgeState, ...]
    storages: tuple[StorageState, ...] = ()
    thick_storages: frozenset[str] = frozenset()

    @property
    def bridge(self) -> BridgeState | None:
        """The bridge with the node's own address, else one with a gateway, else vmbr0 or the first active one."""
        by_name = sorted(self.bridges, key=lambda one: (one.name != USUAL_BRIDGE, one.name))
        up = [one for one in by_name if one.is_active and not one.is_vnet]
        own = [one for one in up if self.has_own_address(one)]
        return next(iter([*own, *(one for one in up if one.gateway), *up]), None)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Of the node and its bridges, and those of their gateways."""
        of_bridges = (part for one in self.bridges for part in (one.cidr.partition("/")[0], one.gateway))
        return (self.host, self.address, *of_bridges)

    def has_own_address(self, bridge: BridgeState) -> bool:
        return bridge.cidr.partition("/")[0] in (self.host, self.address)

    @property
    def network(self) -> ipaddress.IPv4Network | None:
        """The network for static addresses on that bridge; None if its address or gateway is not known."""
        try:
            interface = ipaddress.IPv4Interface(self.bridge.cidr if self.bridge else "")
            gateway = ipaddress.IPv4Address(self.bridge.gateway if self.bridge else "")
        except ValueError:
            return None
        return interface.network if gateway in interface.network else None


def best_storage(storages: Iterable[StorageState]) -> StorageState | None:
    """The storage with the most free space that takes VM disks; None if there is none.

    Shared ones come last, since etcd is slow and fragile on a NAS, and directories before them: those may be a disk for
    backups. If none takes disks, a directory storage, for which that can be enabled.
    """
    active = [one for one in storages if one.is_enabled and one.is_active]
    usable = [one for one in active if takes_disks(one)] or [one for one in active if one.kind in FOLDERS]
    local = [one for one in usable if not one.is_shared and has_room(one)]
    if local:
        return max(local, key=lambda one: (one.kind not in FOLDERS, one.free_bytes, one.name))
    return max(usable, key=lambda one: (one.free_bytes, one.name), default=None)


def has_room(storage: StorageState) -> bool:
    """Is there enough free space for a small VM and its next system disk?"""
    return storage.free_bytes >= 2 * MIN_DISK_BYTES


def disk_size(storage: StorageState, wanted_bytes: int, *, is_thick: bool = False) -> str:
    """Return a smaller size such as 100G if the wanted one does not fit; empty if it fits or the storage is too full.

    `is_thick`: the storage reserves the whole size of each disk, so the disks of later rebuilds need room too.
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
    nominal_bytes = size_bytes + SPARE_OS_DISKS * shared(size_bytes).system_bytes
    return int(nominal_bytes * ZFS_OVERHEAD) if storage.kind == "zfspool" else nominal_bytes


# --- addresses --------------------------------------------------------------------------------------------------------


MAX_PROBED = 64
"""How many addresses of a network are tried."""
FindHolders = Callable[[Sequence[str]], Sequence[str]]
"""Returns for each address the machine that uses it, empty if it is free."""


def free_addresses(
    nodes: Iterable[FoundNode], taken: Collection[str], find_holders: FindHolders, first: str = ""
) -> Mapping[str, str]:
    """A free address for the VM of each node, by the node's name. A node whose network is not known gets none.

    The last free addresses of the network are used, or the first ones beginning with `first`.
    """
    by_network: dict[ipaddress.IPv4Network, list[FoundNode]] = {}
    for node in nodes:
        if node.network:
            by_network.setdefault(node.network, []).append(node)
    used = {*taken, *(address for group in by_network.values() for node in group for address in node.addresses)}
    found: dict[str, str] = {}
    for network, group in by_network.items():
        start = ipaddress.IPv4Address(first) if first else None
        end = network.num_addresses - 1
        from_start = range(max(int(start) - int(network[0]), 1), end) if start and start in network else ()
        candidates = (str(network[place]) for place in from_start or range(end - 1, 0, -1))
        free = first_free((one for one in candidates if one not in used), len(group), find_holders)
        used.update(free)
        found |= dict(zip((node.name for node in group), sorted(free, key=ipaddress.IPv4Address), strict=False))
    return found


def ip_config(node: FoundNode, address: str) -> str:
    """The value of CLOUD_IP_CONFIG_n for a static address."""
    if node.network is None or node.bridge is None:
        return "dhcp"
    return f"ip={address}/{node.network.prefixlen},gw={node.bridge.gateway}"


def first_free(candidates: Iterator[str], count: int, find_holders: FindHolders) -> list[str]:
    """The first `count` of these addresses that nobody uses, or fewer: only MAX_PROBED are tried."""
    candidates = islice(candidates, MAX_PROBED)
    free: list[str] = []
    while probed := list(islice(candidates, count - len(free))):
        free += [address for address, holder in zip(probed, find_holders(probed), strict=True) if not holder]
    return free


# --- the file ---------------------------------------------------------------------------------------------------------


UNQUOTED = re.compile(r"[\w./:@%+,=!~*-]*")


class Setting(NamedTuple):
    """A line of `.env`, with `reason` as a comment above it if there is one. Without a value it is commented out."""

    key: str
    value: str
    reason: str = ""


Block = Sequence[Setting]
"""Lines without a blank line between them."""


def token_block(token: ApiToken, reason: str) -> Block:
    return [Setting("API_TOKEN", f"{token.user}!{token.token_id}={token.secret.reveal()}", reason)]


def vm_names(node: FoundNode) -> tuple[str, str]:
    """The usual name of the node's VM, and one with the node's address."""
    usual = f"k3s-vm-{node.name}".lower()
    return usual, f"{usual}-{re.split('[.:]', node.address)[-1]}"


def own_vm_name(node: FoundNode, guests: Iterable[VmRow]) -> Block:
    """A VM name with the node's address, if another machine of the home may have been installed with its name too."""
    usual, own = vm_names(node)
    if node.name not in INSTALLED_NAMES or not node.address or any(guest.name.lower() == usual for guest in guests):
        return []
    return [Setting("VM_NAME_1", own, f"unique in the k3s cluster, even if another machine is called {node.name} too")]


def env_text(blocks: Iterable[Block], day: str, written_by: str = "init") -> str:
    """The text of the whole file; `day` is the date in its first line."""
    first = f"# Written by homelab {written_by} on {day}. Every other setting: {as_called()} init --example"
    return "\n".join([first, *(line for block in filter(None, blocks) for line in ("", *env_lines(block))), ""])


def env_lines(block: Block) -> list[str]:
    """The lines of a block, each setting below its reason."""
    lines = []
    for one in block:
        lines += [f"# {one.reason}"] if one.reason else []
        lines.append(f"{one.key}={_quoted(one.value)}" if one.value else f"# {one.key}=")
    return lines


def _quoted(value: str) -> str:
    if UNQUOTED.fullmatch(value):
        return value
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"
