"""Parses K3S_VIP, and finds the other keys of `.env` that use the same address. Pure."""

import re
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Interface

from homelab.config.parsers import BadValue
from homelab.errors import Problem

WANTED = "a free IPv4 address in the subnet of the k3s servers, such as 192.168.4.50"
FREE_ADDRESS_CURE = "Set K3S_VIP to a free address in the subnet of the k3s servers, outside the DHCP range."
MACHINE_KEYS = re.compile(r"CLOUD_IP_CONFIG(_\d+)?|NODE_(HOST_)?\d+|PVE_IPS|CLOUD_NAMESERVER")
"""The keys that contain the address of a host, a VM, a gateway or a DNS server."""
JOIN_CURES = {
    "K3S_SERVER_URL": "Remove K3S_SERVER_URL. If kube-vip or your own keepalived holds it, remove K3S_VIP instead.",
    "K3S_EXISTING_NODE_IP": "List the servers' own addresses in K3S_EXISTING_NODE_IP, and use another for K3S_VIP.",
}


def parse_virtual_ip(text: str) -> str:
    """Return the address. A prefix length, as in keepalived.conf, is accepted and ignored."""
    if "://" in text or re.fullmatch(r"[\d.]+:\d+", text):
        raise BadValue("it has a scheme or a port", WANTED)
    try:
        address = IPv4Interface(text).ip
    except ValueError as error:
        raise BadValue("IPv6 is not supported" if ":" in text else "it is not one IPv4 address", WANTED) from error
    if address.is_unspecified or address.is_multicast or address.is_reserved:
        raise BadValue("no machine can have that address", WANTED)
    return str(address)


def find_virtual_ip_conflicts(address: str | None, texts: Mapping[str, str]) -> Iterator[Problem]:
    """Yield a problem for each other key whose value has the virtual IP."""
    for key, text in texts.items() if address else ():
        if address not in re.findall(r"\d+(?:\.\d+){3}", text):
            continue
        if key in JOIN_CURES:
            yield Problem(f"{key} contains the address in K3S_VIP", "VMs never join through it", JOIN_CURES[key])
        elif MACHINE_KEYS.fullmatch(key):
            yield Problem("the address in K3S_VIP is already in use", f"{key} has {address}", FREE_ADDRESS_CURE)
