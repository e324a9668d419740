"""Reads which host devices a Proxmox host can give to a VM."""

from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.parsers import Row, expect_list, get_text
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.clients.proxmox.ssh_transport import SshTransport

BRIDGE_CLASS = "06"
"""The only PCI class to leave out of a listing. Proxmox's default also hides co-processors, such as AI accelerators."""
MAPPING_TITLES = {"pci": "PCI", "usb": "USB", "dir": "directory"}
SEES_MAPPING = frozenset({"Mapping.Audit", "Mapping.Modify", "Mapping.Use"})


def list_mappings(pve: ProxmoxQueries, node: str, kind: str, *, as_root: bool) -> list[str]:
    """Return the names of the node's resource mappings of one kind: pci, usb or dir. A token may not see all."""
    transport = pve.root(node) if as_root else pve.link(node)
    return sorted(
        get_text(row, "id")
        for row in expect_list(transport.call("GET", f"/cluster/mapping/{kind}"), "mappings")
        if _has_entry(row, node)
    )


def find_mapping_error(pve: ProxmoxQueries, node: str, kind: str, name: str) -> str:
    """Return a clause that says why a VM with this mapping cannot start on the node. Raises Failed.

    The result is empty without evidence, such as when the token may not see the mapping.
    """
    row = _read_checked_mapping(pve.link(node), node, kind, name)
    missing = f"{node} has no {MAPPING_TITLES[kind]} mapping called {name}"
    if row is None:
        may_see = pve.uses_ssh(node) or SEES_MAPPING.intersection(pve.granted(f"/mapping/{kind}/{name}", node=node))
        return missing if may_see else ""
    if not _has_entry(row, node):
        return missing

    reason = _find_failed_check(row, kind)
    if reason and kind == "dir" and not pve.uses_ssh(node):
        # The API checks the path as www-data, which cannot see into a private directory. The VM starts as root.
        row = _read_checked_mapping(pve.root(node), node, kind, name) if pve.has_root(node) else None
        reason = _find_failed_check(row or {}, kind)
    return f"the {MAPPING_TITLES[kind]} mapping {name} is invalid on {node} ({reason})" if reason else ""


def _read_checked_mapping(transport: NodeConnection | SshTransport, node: str, kind: str, name: str) -> Row | None:
    """Return the mapping with the results of Proxmox's checks on the node, or None if it is not listed."""
    rows = expect_list(transport.call("GET", f"/cluster/mapping/{kind}", {"check-node": node}), "mappings")
    return next((row for row in rows if get_text(row, "id") == name), None)


def _find_failed_check(row: Row, kind: str) -> str:
    for check in expect_list(row.get("errors" if kind == "usb" else "checks", []), "mapping checks"):
        if get_text(check, "severity") == "error":
            return get_text(check, "message").removeprefix("Invalid configuration: ").strip() or "unknown error"
    return ""


def _has_entry(row: Row, node: str) -> bool:
    """Return whether the mapping names a device or directory on this node."""
    return isinstance(row.get("map"), list) and any(f"node={node}" in str(entry).split(",") for entry in row["map"])


def find_missing_pci_devices(pve: ProxmoxQueries, node: str, addresses: str) -> list[str]:
    """Return those of the addresses, as in `01:00.0;01:00.1`, that the node lacks. Reads as root over SSH."""
    rows = pve.root(node).call("GET", f"/nodes/{node}/hardware/pci", {"pci-class-blacklist": BRIDGE_CLASS})
    present = [get_text(row, "id") for row in expect_list(rows, "PCI devices")]
    return [
        address
        for address in addresses.split(";")
        if not any(known.startswith((address, f"0000:{address}")) for known in present)
    ]
