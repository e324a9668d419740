"""The host devices that a VM can be given, directly or through a resource mapping. After PCI.pm and USB.pm."""

from __future__ import annotations

from typing import NamedTuple

from pvelab.proxmox.formats import split_property_string
from pvelab.proxmox.responses import refused
from pvelab.proxmox.state import Node, Vm, World

MAPPING_KINDS = {"hostpci": "pci", "usb": "usb", "virtiofs": "dir"}
PCI_DEVICES = {
    "0000:00:02.0": "UHD Graphics 630",
    "0000:01:00.0": "GeForce RTX 3060",
    "0000:01:00.1": "High Definition Audio Controller",
    "0000:02:00.0": "NVMe SSD Controller",
    "0000:03:00.0": "Coral Edge TPU",
}
"""Every node has these."""


class Device(NamedTuple):
    """The value of a hostpciN, usbN or virtiofsN option."""

    kind: str
    mapping: str
    fields: dict[str, str]


def parse(option: str, value: str) -> Device | None:
    """Return the device, or None for any other option."""
    kind = MAPPING_KINDS.get(option.rstrip("0123456789"))
    if kind is None:
        return None
    fields = split_property_string({"dirid" if kind == "dir" else "host": {"default_key": 1}}, value)
    return Device(kind, fields.get("dirid" if kind == "dir" else "mapping", ""), fields)


def check_present(world: World, node: Node, vm: Vm) -> None:
    """Refuse to start a VM whose devices the node lacks. An unplugged USB device does not prevent a start."""
    for device in filter(None, (parse(option, value) for option, value in sorted(vm.config.items()))):
        entries = world.mappings.get((device.kind, device.mapping), [])
        if device.mapping and not any(f"node={node.hostname}" in entry.split(",") for entry in entries):
            if device.kind == "dir":
                raise refused(f"Directory ID {device.mapping} does not exist.")
            raise refused(f"{device.kind.upper()} device mapping not found for '{device.mapping}'")
        if device.kind == "pci":
            _check_pci(device, vm)


def _check_pci(device: Device, vm: Vm) -> None:
    for address in filter(None, device.fields.get("host", "").split(";")):
        if not any(known.startswith((address, f"0000:{address}")) for known in PCI_DEVICES):
            raise refused(f"no PCI device found for '{address}'")
    if device.fields.get("pcie") in ("1", "on", "yes", "true") and "q35" not in vm.config.get("machine", ""):
        raise refused("q35 machine model is not enabled at /usr/share/perl5/PVE/QemuServer/PCI.pm line 510.")
