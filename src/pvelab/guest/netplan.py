"""The network of an OS without cloud-init, as the files in /etc/netplan describe it."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pvelab.guest import cached_yaml

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine, Nic
    from pvelab.guest.network import Leases
    from pvelab.shell.files import FileSystem

FOLDER = "/etc/netplan"
_FIRST_SLOT = 18
"""Where Proxmox puts net0 on the PCI bus, which systemd makes names of."""


def slot_of(nic: Nic) -> int:
    return _FIRST_SLOT + int(nic.card.removeprefix("net") or 0)


def configure(guest: GuestMachine, nic: Nic, leases: Leases) -> Nic:
    """Return the card with its address. It has systemd's name, because only cloud-init renames it to eth0."""
    nic = replace(nic, name=f"ens{slot_of(nic)}")
    entry = _read_ethernets(guest.files).get(nic.name, {})
    if entry.get("dhcp4"):
        return replace(nic, address=leases.ask(guest.machine_id, nic.mac), is_up=True, is_dynamic=True)
    if not entry.get("addresses"):
        return nic

    interface = ipaddress.ip_interface(entry["addresses"][0])
    return replace(
        nic,
        address=str(interface.ip),
        prefix=interface.network.prefixlen,
        is_up=True,
        gateway=next((route["via"] for route in entry.get("routes", ()) if route["to"] == "default"), ""),
        name_servers=tuple(entry.get("nameservers", {}).get("addresses", ())),
    )


def _read_ethernets(files: FileSystem) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name in files.names(FOLDER) if files.is_folder(FOLDER) else ():
        match cached_yaml.safe_load(files.read(f"{FOLDER}/{name}")):
            case {"network": {"ethernets": dict(ethernets)}}:
                found |= ethernets
    return found
