"""The emulator's state after a run, without random details, so that two runs can be compared."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from pvelab.lab import Lab

_MAC = re.compile(r"(?:[0-9A-F]{2}:){5}[0-9A-F]{2}")
_VMID = re.compile(r"(?<=vm-)\d+(?=-)|(?<=:)\d+(?=/vm-)")
_TIME = re.compile(r"\b(\d{10}(\.\d+)?|\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d)?Z?)\b")
_CLUSTER = re.compile(r"(?<=member of k3s cluster )[0-9a-f]+")
_GENERATION = re.compile(r"(?<=, generation )[0-9a-f-]{36}")
_BOOT_ID = re.compile(r'(?<="boot_id": ")[0-9a-f-]{36}')
_HOST_KEY = re.compile(r"(?<=SSH host key of ).+?: \S+ \S+")
TOP_PARTS = 3
_CHANCE = ("smbios1", "vmgenid", "meta", "digest")
_NODE_FOLDERS = ("/root/", "/run/", "/tmp/", "/var/tmp/", "/var/lib/vz/", "/etc/cron.d/", "/home/", "/usr/local/")
_GUEST_FOLDERS = ("/root/", "/tmp/", "/var/tmp/", "/home/", "/etc/rancher/", "/var/lib/homelab/")
_DATABASE_COPIES = tuple(
    f"/var/lib/rancher/k3s/server/{name}" for name in ("db/snapshots/backup-by-", "backup-by-", "homelab-restore")
)
_SET_ASIDE = re.compile(r"/(db\.before|etcd-old)-")
"""Databases that a restore has moved aside: one that loads the snapshot twice has more of them."""
_KEPT_SNAPSHOT = "/k3s/server/db/snapshots/homelab-"
"""Saved before a server leaves etcd. Any server may keep it."""
_UNPACKED = "/var/lib/rancher/k3s/data/"
"""k3s unpacks each release here. The emulated k3s does so only when one of its commands needs it."""


def macs(lab: Lab) -> dict[str, str]:
    """Every MAC address that a VM has, with the VM's name and its NIC."""
    return {
        mac: f"MAC of {vm['config'].get('name')} {key}"
        for vm in lab.snapshot()["vms"].values()
        for key, value in vm["config"].items()
        for mac in _MAC.findall(str(value))
    }


def node_uids(lab: Lab) -> dict[str, str]:
    """Every Node's UID, with its name."""
    nodes = (item for cluster in lab.snapshot()["k3s"] for item in cluster["nodes"].items())
    return {node["uid"]: f"Node {name} of before" for name, node in nodes}


def end_state(lab: Lab, known: Mapping[str, str]) -> dict[str, str]:
    """Return the emulator's state, keyed by path. `known` names the original MAC addresses and Node UIDs."""
    snapshot = lab.snapshot()
    names = {str(vmid): str(vm["config"].get("name")) for vmid, vm in snapshot["vms"].items()}
    uuids = {str(vm["config"].get("smbios1")).removeprefix("uuid="): names[str(v)] for v, vm in snapshot["vms"].items()}
    facts = {
        "vms": _by_name(snapshot["vms"], known, names),
        "volumes": {
            place: sorted(_owned(volume, names) for volume in held) for place, held in snapshot["volumes"].items()
        },
        "served": {node: sorted(files) for node, files in snapshot["files"].items()},
        "pools": sorted(snapshot["pools"]),
        "k3s": [_cluster(cluster, uuids, known) for cluster in snapshot["k3s"]],
        "files": files_left(lab),
        "founders": sorted(machine for machine in _guests(lab) if _may_create_cluster(lab, machine)),
        "snapshot": any(_KEPT_SNAPSHOT in path for machine in _guests(lab) for path in lab.files(machine)),
        "tasks": sorted(task["type"] for node in lab.spec.nodes for task in running_tasks(lab, node.name)),
    }
    return dict(_flat("", facts))


def differences(wanted: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """List the differences from the expected state. A missing or extra object takes one line."""
    missing = _tops(wanted) - _tops(found)
    lines = [f"{top}: nothing of it is there" for top in sorted(missing)]
    lines += [f"{top}: should not be there" for top in sorted(_tops(found) - _tops(wanted))]
    nothing = "(nothing)"
    return lines + [
        f"{path}: {found.get(path, nothing)}, wanted {wanted.get(path, nothing)}"
        for path in sorted({*wanted, *found})
        if wanted.get(path) != found.get(path) and _top(path) in _tops(wanted) & _tops(found)
    ]


def _tops(facts: Mapping[str, str]) -> set[str]:
    return {_top(path) for path in facts}


def _top(path: str) -> str:
    """Return the start of a path, which identifies the object."""
    return "/".join(path.split("/")[:TOP_PARTS])


def _flat(path: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping) and value:
        for key, one in value.items():
            yield from _flat(f"{path}/{key}", one)
    elif isinstance(value, list):
        for number, one in enumerate(value):
            yield from _flat(f"{path}/{number if isinstance(one, Mapping) else one}", one)
    else:
        yield path, str(value)


def _by_name(vms: Mapping[int, Any], known: Mapping[str, str], names: Mapping[str, str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for vmid, vm in vms.items():
        name = names[str(vmid)]
        key = name if name not in found else f"{name} once more ({vmid})"
        config = {option: _plain(option, str(text), known, names) for option, text in vm["config"].items()}
        found[key] = {**vm, "config": config}
    return found


def _plain(option: str, text: str, known: Mapping[str, str], names: Mapping[str, str]) -> str:
    if option in _CHANCE:
        return "(any)"
    text = _MAC.sub(lambda mac: known.get(mac[0], "new MAC"), _owned(text, names))
    if option == "description":  # a resumed run writes the same lines in another order
        text = "\n\n".join(sorted(text.split("\n\n")))
    text = _GENERATION.sub("UUID", _CLUSTER.sub("HASH", _TIME.sub("TIME", text)))
    return _HOST_KEY.sub("UUID: KEY", _BOOT_ID.sub("UUID", text))


def _owned(text: str, names: Mapping[str, str]) -> str:
    """Label a volume with the name of the VM that owns its VMID."""
    return _VMID.sub(lambda vmid: names.get(vmid[0], f"(no VM {vmid[0]})"), text)


def _cluster(cluster: Mapping[str, Any], uuids: Mapping[str, str], known: Mapping[str, str]) -> dict[str, Any]:
    nodes = {
        name: {
            **node,
            "uid": known.get(node["uid"], "new"),
            "uuid": f"machine {uuids.get(node['uuid'], 'outside Proxmox')}",
        }
        for name, node in cluster["nodes"].items()
    }
    members = sorted(f"{name.rpartition('-')[0]} {kind}" for name, kind in cluster["members"].items())
    tokens, lost = len(cluster["tokens"]), cluster["lost_writes"]
    return {"nodes": nodes, "secrets": cluster["secrets"], "members": members, "tokens": tokens, "lost": lost}


def files_left(lab: Lab) -> dict[str, list[str]]:
    """Files on nodes and in guests, where a run may leave something."""
    nodes = {node.name: _NODE_FOLDERS for node in lab.spec.nodes}
    guests = dict.fromkeys(_guests(lab), (*_GUEST_FOLDERS, *_DATABASE_COPIES))
    return {
        machine: sorted(
            re.sub(r"vm-\d+|/\d+/|vzdump-.*", "vm", path)
            for path in lab.files(machine)
            if path.startswith(folders) and not (_SET_ASIDE.search(path) or _KEPT_SNAPSHOT in path or _UNPACKED in path)
        )
        for machine, folders in (nodes | guests).items()
    }


def _may_create_cluster(lab: Lab, machine: str) -> bool:
    """Return whether this is a server that would create an empty cluster if it lost its data."""
    with suppress(KeyError):  # the VM is paused
        config = lab.shell(machine, "cat /etc/rancher/k3s/config.yaml || true")
        return "cluster-init:" in config and "server:" not in config
    return False


def _guests(lab: Lab) -> list[str]:
    vms = lab.snapshot()["vms"].values()
    running = [str(vm["config"]["name"]) for vm in vms if vm["status"] != "stopped" and "name" in vm["config"]]
    return [*lab.k3s_servers, *running]


def running_tasks(lab: Lab, node: str) -> list[dict[str, Any]]:
    """Return the running tasks of a node, as Proxmox lists them."""
    return list(json.loads(lab.shell(node, f"pvesh get /nodes/{node}/tasks --source active --output-format json")))
