"""Chooses the free addresses that `init` proposes."""

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

from homelab.cli.commands.init.hosts import DiscoveredNode

MAX_PROBED = 64
"""The maximum number of addresses to probe in one network."""
_ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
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
        candidates = (str(network[index]) for index in _order_indexes(network, first))
        free = find_free_addresses((address for address in candidates if address not in used), len(group), find_holders)
        used.update(free)
        addresses = sorted(ipaddress.IPv4Interface((address, network.prefixlen)) for address in free)
        assigned |= dict(zip((node.label for node in group), addresses, strict=False))
    return assigned


def _order_indexes(network: ipaddress.IPv4Network, first: str) -> range:
    """Return the indexes of the addresses to try: upwards from `first` if the network has it, or else from the top."""
    start = ipaddress.IPv4Address(first) if first else None
    broadcast_index = network.num_addresses - 1
    upwards = range(max(int(start) - int(network[0]), 1), broadcast_index) if start and start in network else range(0)
    return upwards or range(broadcast_index - 1, 0, -1)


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


def find_next_address(last: ipaddress.IPv4Interface, taken: Collection[str], find_holders: FindHolders) -> str:
    """Return the nearest free address after `last`, otherwise before it, or an empty string if there is none."""
    network = last.network
    last_index = int(last.ip) - int(last.network[0])
    indexes = chain(range(last_index + 1, network.num_addresses - 1), range(last_index - 1, 0, -1))
    candidates = (str(network[index]) for index in indexes)
    free = find_free_addresses((address for address in candidates if address not in taken), 1, find_holders)
    return free[0] if free else ""


def parse_static_interface(text: str) -> ipaddress.IPv4Interface | None:
    match = re.search(r"\bip=([\d.]+/\d+)", text)
    return ipaddress.IPv4Interface(match[1]) if match else None


def addresses_in(texts: Iterable[str]) -> set[str]:
    """Return all IPv4 addresses in these `.env` values."""
    return {address for text in texts for address in _ADDRESS.findall(text)}
