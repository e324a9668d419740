"""/cluster/mapping and a node's PCI devices. After PVE/API2/Cluster/Mapping and PVE/API2/Hardware of pve-manager."""

from __future__ import annotations

import hashlib
from functools import partial
from typing import Any

from pvelab.proxmox.responses import ROOT_SSH, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import devices


@route("GET", "/nodes/{node}/hardware/pci")
def list_pci_devices(_call: Call) -> list[dict[str, str]]:
    return [{"id": address, "device_name": name} for address, name in devices.PCI_DEVICES.items()]


def _list_mappings(call: Call, kind: str) -> list[dict[str, Any]]:
    digest = hashlib.sha1(repr(call.world.mappings).encode()).hexdigest()
    return [
        {"id": name, "type": kind, "map": entries, "digest": digest, **_check_mapping(call, kind, name)}
        for (own_kind, name), entries in call.world.mappings.items()
        if own_kind == kind and call.may(f"/mapping/{kind}/{name}", "Mapping.Modify", "Mapping.Use", "Mapping.Audit")
    ]


def _check_mapping(call: Call, kind: str, name: str) -> dict[str, list[dict[str, str]]]:
    if "check-node" not in call.params:
        return {}
    checks = []
    entry = devices.find_entry(call.world, call.node, kind, name)
    if not entry:
        checks.append({"severity": "warning", "message": f"No mapping for node {call.node.hostname}."})
    elif error := devices.find_error(call.world, call.node, kind, name):
        checks.append({"severity": "error", "message": f"Invalid configuration: {error}\n"})
    elif (
        kind == "dir" and entry.get("path", "").startswith("/root/") and call.caller != ROOT_SSH
    ):  # pveproxy is www-data
        checks.append({"severity": "error", "message": f"Invalid configuration: Path {entry['path']} does not exist\n"})
    return {"errors" if kind == "usb" else "checks": checks}


def _add_mapping(call: Call, kind: str) -> None:
    name = call.params["id"]
    if (kind, name) in call.world.mappings:
        noun = "directory" if kind == "dir" else "hardware"
        raise refused(f"create {noun} mapping failed: {kind} ID '{name}' already defined")
    call.world.mappings[kind, name] = call.params["map"].split("\0")


def _delete_mapping(call: Call, kind: str) -> None:
    call.world.mappings.pop((kind, call.params["id"]), None)


for kind in devices.MAPPING_KINDS.values():
    route("GET", f"/cluster/mapping/{kind}")(partial(_list_mappings, kind=kind))
    route("POST", f"/cluster/mapping/{kind}")(partial(_add_mapping, kind=kind))
    route("DELETE", f"/cluster/mapping/{kind}/{{id}}")(partial(_delete_mapping, kind=kind))
