"""Checks that the VMs of a lost home can have their old addresses on a new host's network. Read-only."""

import re
from collections.abc import Iterator
from ipaddress import IPv4Network, ip_address, ip_interface

from homelab.cli.commands.init.connection import FirstNode
from homelab.clients.proxmox.neighbours import find_answering_macs
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.manifest import Backup, SavedNode
from homelab.model.settings import is_address
from homelab.operations.restore.checks import NOT_RESTORED, RETRY_HINT

STATIC_ADDRESS = re.compile(r"\bip=([\d.]+/\d+)")
"""Matches the beginning of `ip=192.168.4.21/24,gw=192.168.4.1`."""
GATEWAY = re.compile(r"\bgw=([\d.]+)")


def require_old_subnet(backup: Backup, first: FirstNode) -> None:
    """Raise CannotBegin if a VM was in its host's subnet, and no new host is in that."""
    old_hosts = [text for key, text in backup.env.items() if key.startswith("NODE_HOST_")]
    new_hosts = [member.address for member in first.members]
    new_hosts += [bridge.cidr.partition("/")[0] for bridge in first.pve.bridges(first.name)]

    for member in backup.manifest.members:
        subnet = _find_subnet(member)
        if subnet and _has_any(subnet, old_hosts) and not _has_any(subnet, new_hosts):
            gateway = GATEWAY.search(member.ip_config)
            router = f", with {gateway[1]} as its own address" if gateway else ""
            cure = f"In your router, set the LAN's subnet to {subnet}{router}. Then give the host an address in it."
            raise CannotBegin(NOT_RESTORED, f"{member.name} needs its old subnet, and {first.name} is in another", cure)


def require_free_addresses(backup: Backup, first: FirstNode, ssh_port: int) -> None:
    """Raise CannotBegin if the host gets an answer from a VM's static address, or from the virtual IP."""
    for address, owner in _list_fixed_addresses(backup):
        if find_answering_macs(address, first.pve, first.name, ssh_port, ()):
            cure = (
                f"If the old home still runs, turn it off, or add --dry-run for a drill. If another device has that "
                f"address, exclude it from your router's DHCP range, and restart that device. {RETRY_HINT}"
            )
            raise CannotBegin(NOT_RESTORED, f"{address}, which is {owner}, answers", cure)


def _list_fixed_addresses(backup: Backup) -> Iterator[tuple[str, str]]:
    for member in backup.manifest.members:
        if static := STATIC_ADDRESS.search(member.ip_config):
            yield static[1].partition("/")[0], f"the address of {member.name}"
    if is_address(virtual_ip := backup.env.get("K3S_VIP", "").strip()):
        yield virtual_ip, "the virtual IP"


def _find_subnet(member: SavedNode) -> IPv4Network | None:
    """Return the subnet that the VM depends on. etcd ties a server to its address, even if that is from DHCP."""
    static = STATIC_ADDRESS.search(member.ip_config)
    if not (static or (member.vm and member.is_server and member.address)):
        return None
    subnet = ip_interface(static[1] if static else f"{member.address}/24").network
    return subnet if isinstance(subnet, IPv4Network) else None


def _has_any(subnet: IPv4Network, hosts: list[str]) -> bool:
    return any(is_address(host) and ip_address(host) in subnet for host in hosts)
