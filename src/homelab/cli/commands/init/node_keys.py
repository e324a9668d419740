"""The lines that `init` proposes for a node: like those of the nodes that `.env` has, if it has any. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, ip_address
from itertools import chain
from statistics import mode

from homelab import network_validator
from homelab.cli.commands.init.defaults import (
    USUAL_BRIDGE,
    Block,
    FindHolders,
    FoundNode,
    Setting,
    disk_size,
    first_free,
    free_addresses,
    has_room,
    ip_config,
    vm_names,
)
from homelab.model import GIB, StorageState
from homelab.model.settings import Config, NodeConfig, Role, is_address
from homelab.vm_manager.preflight.storage import takes_disks

# --- the nodes that .env has ------------------------------------------------------------------------------------------


DHCP = "dhcp"
MAX_NUMBER = 9999
_NUMBERED = re.compile(r"([A-Z0-9_]+)_(\d+)")
_ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")


def free_numbers(keys: Iterable[str]) -> Iterator[int]:
    """Numbers for new nodes: those above all that keys end in, then those that were left out."""
    used = {int(found[2]) for key in keys if (found := _NUMBERED.fullmatch(key))}
    above = max(used, default=0) + 1
    return (number for number in chain(range(above, MAX_NUMBER + 1), range(1, above)) if number not in used)


def addresses_in(texts: Iterable[str]) -> set[str]:
    """All IPv4 addresses in the values of `.env`."""
    return {address for text in texts for address in _ADDRESS.findall(text)}


COPIED = ("CPU_RATIO", "MEMORY_RATIO", "VM_CORES", "VM_MEMORY", "VM_DISK_SIZE", "CLOUD_PACKAGES", "SSH_PORT")
"""Keys that a further node gets as most of the others have them."""


@dataclass(frozen=True, slots=True)
class OtherNodes:
    """The nodes of `.env`, and the values of its keys as text, also of those that are commented out.

    Without `values` there is no file yet, and so no node: that of `config` only holds the defaults.
    """

    config: Config
    values: Mapping[str, str] = field(default_factory=dict)
    commented_out: Mapping[str, str] = field(default_factory=dict)

    @property
    def nodes(self) -> Sequence[NodeConfig]:
        return self.config.nodes if self.values else ()

    @property
    def addresses(self) -> set[str]:
        """All that the file names."""
        return addresses_in(
            [*self.values.values(), *self.commented_out.values(), *(one.ip_config for one in self.nodes)]
        )

    def usual(self, name: str) -> str:
        """The value that most nodes have for a key such as CPU_RATIO, else the latest; empty if most have none."""
        return mode([self.values.get(node.key(name), "") for node in reversed(self.nodes)] or [""])

    def has_any(self, name: str) -> bool:
        return any(node.key(name) in self.values for node in self.nodes)

    @property
    def have_static_addresses(self) -> bool:
        return any(_static_interface(node.ip_config) for node in self.nodes)

    def storage_for(self, node: FoundNode) -> StorageState:
        """The storage that most nodes use, if the new one has it, with enough room; else its best."""
        usual = mode([one.disk_storage for one in reversed(self.nodes)] or [""])
        return next(
            (one for one in node.storages if one.name == usual and takes_disks(one) and has_room(one)), node.storage
        )

    def bridges_for(self, node: FoundNode) -> str:
        """NETWORK_IFACES_n as most nodes have it, if the new one has those bridges; else empty."""
        usual = self.usual("NETWORK_IFACES")
        names = [network_validator.network(name.strip(), node.bridges).partition(",")[0] for name in usual.split(",")]
        return usual if {one.name for one in node.bridges if one.is_active}.issuperset(names) else ""

    def ip_config_for(self, node: FoundNode, taken: Collection[str], find_holders: FindHolders) -> str:
        """CLOUD_IP_CONFIG_n: the next free address in the row of the others.

        In a network where none of them is, it is chosen as for a new file.
        """
        rows = {one.ip_config: interface for one in self.nodes if (interface := _static_interface(one.ip_config))}
        bridge = self.bridges_for(node).partition(",")[0].strip() or (node.bridge.name if node.bridge else USUAL_BRIDGE)
        cidr = next((one.cidr for one in node.bridges if one.name == bridge), "")
        network = IPv4Interface(cidr).network if _is_ipv4(cidr) else None
        row = {text: one for text, one in rows.items() if network in (None, one.network)}
        if row:
            text, last = max(row.items(), key=lambda item: item[1])
            if address := _next_address(last, taken, find_holders):
                return _with_address(text, last, address)
        elif address := free_addresses([node], taken, find_holders).get(node.name, ""):
            return ip_config(node, address)
        return DHCP

    def shared_with(self, node: FoundNode) -> dict[str, str]:
        """What a further node gets as the others have it, by key without the number."""
        shared = {name: self.usual(name) for name in COPIED} | {"NETWORK_IFACES": self.bridges_for(node)}
        if {one.role for one in self.nodes} == {Role.AGENT}:
            shared["K3S_ROLE"] = Role.AGENT.value
        if "{node" not in self.values.get("VM_NAME_TEMPLATE", "{node}"):
            shared["VM_NAME"] = vm_names(node)[0]
        return shared


def _next_address(last: IPv4Interface, taken: Collection[str], find_holders: FindHolders) -> str:
    """The first free address after the last of a row, else before it; empty if none was found."""
    network = last.network
    place = int(last.ip) - int(last.network[0])
    places = chain(range(place + 1, network.num_addresses - 1), range(place - 1, 0, -1))
    candidates = (str(network[one]) for one in places)
    return next(iter(first_free((one for one in candidates if one not in taken), 1, find_holders)), "")


def _with_address(text: str, last: IPv4Interface, address: str) -> str:
    """The value of another VM's CLOUD_IP_CONFIG_n with this address, and without a static IPv6 one."""
    parts = dict(part.split("=", 1) for part in text.split(","))
    parts["ip"] = f"{address}/{last.network.prefixlen}"
    if ":" in parts.get("ip6", ""):
        del parts["ip6"]
        parts.pop("gw6", None)
    return ",".join(f"{name}={value}" for name, value in parts.items())


def _static_interface(text: str) -> IPv4Interface | None:
    found = re.search(r"\bip=([\d.]+/\d+)", text)
    return IPv4Interface(found[1]) if found else None


def _is_ipv4(cidr: str) -> bool:
    address = cidr.partition("/")[0]
    return is_address(address) and isinstance(ip_address(address), IPv4Address)


# --- the lines of one node --------------------------------------------------------------------------------------------


def node_block(
    number: int, node: FoundNode, others: OtherNodes, own_ip_config: str = "", fingerprint: str = ""
) -> Block:
    """The settings of a node and its VM: first its own, then those that it shares. Empty ones are left out."""
    storage = others.storage_for(node)
    wanted_bytes = mode(one.disk_bytes for one in reversed(others.config.nodes))
    is_found_like_others = bool(others.nodes) and not others.has_any("NODE_HOST") and node.host == node.address
    of_storage = f"the VM's disk: {storage.free_bytes // GIB} GiB are free there"
    of_address = "the VM's own address: take it out of your router's DHCP range"
    is_thick = storage.name in node.thick_storages
    shortage = "leave no room for rebuilds" if is_thick else "not fit"
    of_size = f"the usual {wanted_bytes // GIB}G would {shortage} there"
    if "images" not in storage.content:
        of_storage = "it takes no VM disks yet: see doctor"
    if own_ip_config == DHCP:
        of_address = "no free address was found, so it gets one from your router"
    own = {
        "NODE": (node.name, "a node of your Proxmox cluster"),
        "NODE_HOST": ("" if is_found_like_others else node.host, "its address"),
        "STORAGE": (storage.name, of_storage),
        "VM_DISK_SIZE": (disk_size(storage, wanted_bytes, is_thick=is_thick), of_size),
        "NETWORK_IFACES": _own_bridge(node, others),
        "CLOUD_IP_CONFIG": (own_ip_config, of_address),
        "PROXMOX_FINGERPRINT": (fingerprint, "its certificate, as another node of the cluster knows it"),
    }
    lines = {name: line for name, line in own.items() if line[0]}
    shared = [(name, value) for name, value in others.shared_with(node).items() if value and name not in lines]
    for place, (name, value) in enumerate(shared):
        lines[name] = value, "" if place else "as your other nodes have it"
    return [Setting(f"{name}_{number}", *line) for name, line in lines.items()]


def _own_bridge(node: FoundNode, others: OtherNodes) -> tuple[str, str]:
    """The node's bridge and why; empty if those of the others will do, or the default."""
    usual = others.usual("NETWORK_IFACES")
    bridge = node.bridge
    if bridge is None or others.bridges_for(node) or (bridge.name == USUAL_BRIDGE and not usual):
        return "", ""
    if usual:
        return bridge.name, f"your other nodes have {usual}, and this one lacks a bridge of these"
    if node.has_own_address(bridge):
        return bridge.name, "the bridge with the node's own address"
    return bridge.name, "one of its bridges: is it the right one?"
