"""Asks a Proxmox host which machines answer at an address in its network. Read-only."""

import re
from collections.abc import Collection

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.ssh import checked
from homelab.clients.tcp_probe import find_listening
from homelab.errors import Failed

MAC = re.compile(r"(?:[0-9A-F]{2}:){5}[0-9A-F]{2}", re.IGNORECASE)
REACHABLE_STATES = frozenset({"REACHABLE", "PERMANENT"})


def find_answering_macs(
    address: str, pve: ProxmoxQueries, node: str, ssh_port: int, own_macs: Collection[str]
) -> tuple[str, ...]:
    """Return the MAC addresses that answer the node at this address, with "" for a machine behind a router.

    `own_macs` count only if the ping is answered, because the entry of a VM stays REACHABLE for up to 45 s after the
    VM has stopped. If SSH to the node fails, probe the address's SSH port from this machine instead.
    Source: ip-neighbour(8).
    """
    try:
        root = pve.root(node)
        ping = checked.query(root, ["ping", "-c", "1", "-W", "1", address], accept=checked.exit_codes(1, 2))
        is_answering = ping.exit_code == 0
        lines = checked.output(root, ["ip", "neigh", "show", "to", address], node_command_error).splitlines()
    except Failed:
        return ("",) if find_listening([(address, ssh_port)]) else ()

    macs = [
        mac.upper()
        for line in lines
        for mac in MAC.findall(line)
        if is_answering or (REACHABLE_STATES & set(line.split()) and mac.upper() not in own_macs)
    ]
    if is_answering and not macs:
        return ("",)
    return tuple(macs)
