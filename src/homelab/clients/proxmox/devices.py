"""Reads which host devices a Proxmox node can give to a VM."""

from homelab.clients.proxmox.parsers import expect_list, get_text
from homelab.clients.proxmox.queries import ProxmoxQueries

BRIDGE_CLASS = "06"
"""By default, Proxmox also hides the class of co-processors, which some AI accelerators belong to."""


def list_mappings(pve: ProxmoxQueries, node: str, kind: str, *, as_root: bool) -> list[str]:
    """Return the names of the node's resource mappings of one kind: pci, usb or dir. A token may not see all."""
    transport = pve.root(node) if as_root else pve.link(node)
    return sorted(
        get_text(row, "id")
        for row in expect_list(transport.call("GET", f"/cluster/mapping/{kind}"), "mappings")
        if isinstance(row.get("map"), list) and any(f"node={node}" in str(entry).split(",") for entry in row["map"])
    )


def list_pci_addresses(pve: ProxmoxQueries, node: str) -> list[str]:
    """Return the addresses of the node's PCI devices except bridges. Reads as root over SSH."""
    rows = pve.root(node).call("GET", f"/nodes/{node}/hardware/pci", {"pci-class-blacklist": BRIDGE_CLASS})
    return [get_text(row, "id") for row in expect_list(rows, "PCI devices")]
