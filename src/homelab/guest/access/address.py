"""Finds a VM's address: the static one, the one that its guest agent reports, or the link-local one."""

from collections.abc import Iterable, Sequence
from ipaddress import IPv6Address

from homelab.clients.proxmox.interfaces import VIRTUAL_IP_LABEL, is_link_local
from homelab.clients.proxmox.parsers import AgentInterface
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import or_none
from homelab.model import VmConfig, parse_property_string
from homelab.planning.specification import vm_spec


def net0_mac(config: VmConfig) -> str:
    return config.macs.get("net0", "")


def link_local_address(config: VmConfig) -> str:
    """Return the address at which the Proxmox host can reach the VM, such as `fe80::be24:11ff:feb5:99b2%vmbr0`.

    It is derived from the MAC of net0 (RFC 4291, appendix A). Return "" if net0 has no bridge, or if it has a VLAN tag
    and is therefore not in the node's own network.
    """
    nic = parse_property_string(config.values.get("net0", ""))
    mac = bytes.fromhex(net0_mac(config).replace(":", ""))
    if not mac or not nic.get("bridge") or nic.get("tag"):
        return ""
    interface_id = bytes([mac[0] ^ 2, *mac[1:3], 0xFF, 0xFE, *mac[3:]])
    return f"{IPv6Address(bytes([0xFE, 0x80, *bytes(6), *interface_id]))}%{nic['bridge']}"


def find_routable_address(interfaces: Iterable[AgentInterface], mac: str) -> str:
    """Return the first routable address of the interface with this MAC, preferring IPv4, or "" if it has none yet."""
    own = [one for one in interfaces if one.mac.upper() == mac and not one.name.endswith(VIRTUAL_IP_LABEL)]
    addresses = [address for interface in own for address in interface.addresses]
    routable = [address for address in addresses if not is_link_local(address) and not address.startswith("169.254.")]
    return min(routable, key=lambda address: ":" in address, default="")


def find_other_address(interfaces: Sequence[AgentInterface], config: VmConfig) -> str:
    """Return the address that net0 has in place of the VM's static one, or "" if there is no such address."""
    static = vm_spec.static_address(config.values.get("ipconfig0", ""))
    if static is None or any(static in interface.addresses for interface in interfaces):
        return ""
    return find_routable_address(interfaces, net0_mac(config))


def find_known_address(pve: ProxmoxQueries, node: str, vmid: int, config: VmConfig, *, is_running: bool = True) -> str:
    """Return the VM's static address, or else the one that its guest agent reports, or "" if neither is known."""
    static = vm_spec.static_address(config.values.get("ipconfig0", "")) or ""
    if static or not is_running:
        return static
    return find_routable_address(or_none(lambda: pve.agent_interfaces(node, vmid)) or (), net0_mac(config))
