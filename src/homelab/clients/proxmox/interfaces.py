"""Parses the network interfaces of a host or a VM into the form in which the guest agent reports them."""

from typing import Any

from homelab.clients.proxmox.parsers import AgentInterface
from homelab.runtime import safe_json

LIST_INTERFACES = ("ip", "-j", "address", "show")
VIRTUAL_IP_LABEL = ":vip"
"""The end of the label that K3S_VIP has in a VM. The guest agent reports that label as a separate interface."""


def is_link_local(address: str) -> bool:
    """Return whether the address is an IPv6 link-local address (fe80::/10)."""
    return address.lower().startswith(("fe8", "fe9", "fea", "feb"))


def parse_interfaces(stdout: str) -> tuple[AgentInterface, ...]:
    """Parse the output of LIST_INTERFACES, except the virtual IP. Return nothing if it is invalid."""
    try:
        rows: Any = safe_json.read(stdout)
        return tuple(
            AgentInterface(
                str(row["ifname"]),
                str(row.get("address", "")).upper(),
                tuple(
                    str(address["local"])
                    for address in row["addr_info"]
                    if "local" in address and not address.get("label", "").endswith(VIRTUAL_IP_LABEL)
                ),
            )
            for row in rows
        )
    except (ValueError, TypeError, KeyError, AttributeError):
        return ()
