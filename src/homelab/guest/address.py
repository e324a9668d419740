"""Where a VM can be reached: its static address, what its guest agent reports, or its link-local address."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv6Address

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.parsers import AgentInterface
from homelab.clients.proxmox.queries import is_link_local
from homelab.errors import HomelabError
from homelab.model import VmConfig, property_string
from homelab.planning import vm_spec


def net0_mac(config: VmConfig) -> str:
    return config.macs.get("net0", "")


def link_local_address(config: VmConfig) -> str:
    """The address at which the VM's Proxmox node can reach it, such as `fe80::be24:11ff:feb5:99b2%vmbr0`.

    Derived from the MAC of net0 (RFC 4291, appendix A). Empty if net0 has no bridge, or has a VLAN tag and so is not
    in the node's own network.
    """
    card = property_string(config.values.get("net0", ""))
    mac = bytes.fromhex(net0_mac(config).replace(":", ""))
    if not mac or not card.get("bridge") or card.get("tag"):
        return ""
    interface_id = bytes([mac[0] ^ 2, *mac[1:3], 0xFF, 0xFE, *mac[3:]])
    return f"{IPv6Address(bytes([0xFE, 0x80, *bytes(6), *interface_id]))}%{card['bridge']}"


def address_of(interfaces: Iterable[AgentInterface], mac: str) -> str:
    """The first routable address of the interface with this MAC, IPv4 preferred; empty if it has none yet."""
    addresses = [one for interface in interfaces if interface.mac.upper() == mac for one in interface.addresses]
    usable = [one for one in addresses if not is_link_local(one) and not one.startswith("169.254.")]
    return min(usable, key=lambda one: ":" in one, default="")


def known_address(pve: Proxmox, node: str, vmid: int, config: VmConfig, *, is_running: bool = True) -> str:
    """A VM's static address, else the one that its guest agent reports; empty if neither is known."""
    static = vm_spec.static_address(config.values.get("ipconfig0", "")) or ""
    if static or not is_running:
        return static
    try:
        return address_of(pve.agent_interfaces(node, vmid), net0_mac(config))
    except HomelabError:
        return ""
