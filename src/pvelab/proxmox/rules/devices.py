"""The host devices that a VM can be given, directly or through a resource mapping. After PCI.pm and USB.pm."""

from __future__ import annotations

from typing import NamedTuple

from pvelab.proxmox.formats import split_property_string
from pvelab.proxmox.responses import refused
from pvelab.proxmox.rules import drives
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
INVALID_MAPPING = {
    "pci": "PCI device mapping invalid (hardware probably changed)",
    "usb": "USB Mapping invalid (hardware probably changed)",
    "dir": "directory mapping invalid",
}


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


def find_entry(world: World, node: Node, kind: str, name: str) -> dict[str, str]:
    """Return the fields of a mapping's entry for the node. The result is empty if it has none."""
    entries = (split_property_string({}, entry) for entry in world.mappings.get((kind, name), []))
    return next((entry for entry in entries if entry.get("node") == node.hostname), {})


def find_error(world: World, node: Node, kind: str, name: str) -> str:
    """Return why the node's entry of a mapping is invalid, or an empty string. After assert_valid in PVE/Mapping."""
    if name not in node.unplugged:
        return ""
    entry = find_entry(world, node, kind, name)
    device = entry.get("path") or entry.get("id")
    return f"Path {device} does not exist" if kind == "dir" else f"{kind} device '{device}' not found"


def check_present(world: World, node: Node, vm: Vm) -> None:
    """Refuse to start a VM whose devices the node lacks. Only a USB device without a mapping may be unplugged."""
    for _, drive in drives.of_config(world, vm.config):
        if drive["file"].startswith("/dev/") and not node.files.exists(drive["file"]):
            raise refused("start failed: QEMU exited with code 1")
    for device in filter(None, (parse(option, value) for option, value in sorted(vm.config.items()))):
        if device.mapping and not find_entry(world, node, device.kind, device.mapping):
            if device.kind == "dir":
                raise refused(f"Directory ID {device.mapping} does not exist.")
            raise refused(f"{device.kind.upper()} device mapping not found for '{device.mapping}'")
        if error := find_error(world, node, device.kind, device.mapping):
            raise refused(f"{INVALID_MAPPING[device.kind]}: {error}")
        if device.kind == "pci":
            _check_pci(device, vm)


def _check_pci(device: Device, vm: Vm) -> None:
    for address in filter(None, device.fields.get("host", "").split(";")):
        if not any(known.startswith((address, f"0000:{address}")) for known in PCI_DEVICES):
            raise refused(f"no PCI device found for '{address}'")
    if device.fields.get("pcie") in ("1", "on", "yes", "true") and "q35" not in vm.config.get("machine", ""):
        raise refused("q35 machine model is not enabled at /usr/share/perl5/PVE/QemuServer/PCI.pm line 510.")
