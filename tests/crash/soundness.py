"""Invariants that must hold after every successful run."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from crash.end_state import files_left
from pvelab.lab import Lab

OURS = "k3s-vm-"
UNFINISHED = "homelab-unfinished"
TEST_VM = "homelab-start-test"
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_OWNER = re.compile(r"vm-(\d+)-")
_TEMPORARY = re.compile(r"\.part$|/tmp/\.?[a-z-]+\.\w{6,}|/run/homelab|/tmp/pveupload|\.new$")


def vms_of_nodes(lab: Lab) -> dict[str, str]:
    """The names of the nodes' finished VMs by their system UUID."""
    return {
        str(vm["config"].get("smbios1")): name
        for name, vm in _named_for_nodes(lab)
        if UNFINISHED not in str(vm["config"].get("tags"))
    }


def broken_promises(lab: Lab, before: Mapping[str, str]) -> Iterator[str]:
    """Check the invariants for a run that was not killed, even if the previous one was.

    `before` is the earlier result of `vms_of_nodes`.
    """
    named = _named_for_nodes(lab)
    there = {str(vm["config"].get("smbios1")) for _, vm in named}
    running = {name for name, vm in named if vm["status"] == "running"}
    for uuid, name in before.items():
        if uuid not in there and name not in running:
            yield f"{name} is gone, and no other VM runs in its place"
    for name, count in Counter(name for name, _ in named).items():
        if count > 1:
            yield f"there are {count} VMs with the name {name}"
    yield from strangers_joined(lab)


def strangers_joined(lab: Lab) -> Iterator[str]:
    """List the VMs that have joined the wrong k3s cluster."""
    _, *others = lab.snapshot()["k3s"]
    for cluster in others:
        yield from (f"{name} has joined another cluster" for name in cluster["nodes"] if name.startswith(OURS))


def control_plane(lab: Lab) -> list[str]:
    """The servers of our k3s cluster."""
    nodes = lab.snapshot()["k3s"][0]["nodes"]
    return [name for name, node in nodes.items() if CONTROL_PLANE in node["labels"]]


def _named_for_nodes(lab: Lab) -> list[tuple[str, Any]]:
    names = re.compile("|".join(rf"{re.escape(OURS + node.name)}(?:-\d+)?" for node in lab.spec.nodes))
    vms = lab.snapshot()["vms"].values()
    return [(name, vm) for vm in vms if names.fullmatch(name := str(vm["config"].get("name")))]


def unsound(lab: Lab, *, joins: bool = True) -> list[str]:
    """List the violations of the state in which every configured node has a VM that has joined k3s."""
    snapshot = lab.snapshot()
    return [
        *_vms(snapshot["vms"], [node.name for node in lab.spec.nodes]),
        *leftovers(lab, snapshot),
        *strangers_joined(lab),
        *(unsound_members(snapshot, {OURS + node.name for node in lab.spec.nodes}) if joins else ()),
    ]


def leftovers(lab: Lab, snapshot: Mapping[str, Any]) -> Iterator[str]:
    """List orphaned disks, probe VMs, cluster locks and temporary files."""
    for place, volumes in snapshot["volumes"].items():
        for volume in volumes:
            owner = _OWNER.search(volume)
            if owner and int(owner[1]) not in snapshot["vms"]:
                yield f"{place}: {volume} belongs to no VM"
    yield from (f"VM {vmid} is left" for vmid, vm in snapshot["vms"].items() if vm["config"].get("name") == TEST_VM)
    yield from (f"pool {name} is left" for name in snapshot["pools"] if name.startswith("homelab"))
    for machine, paths in files_left(lab).items():
        yield from (f"{machine}: {path} is left" for path in paths if _TEMPORARY.search(path))


def _vms(vms: Mapping[int, Any], nodes: list[str]) -> Iterator[str]:
    names = Counter(str(vm["config"].get("name")) for vm in vms.values())
    for node in nodes:
        if names[OURS + node] != 1:
            yield f"there are {names[OURS + node]} VMs with the name {OURS + node}"
    for vmid, vm in vms.items():
        config = vm["config"]
        if str(config.get("name")) not in [OURS + node for node in nodes]:
            continue
        if vm["status"] != "running":
            yield f"VM {vmid} is {vm['status']}"
        for key in ("lock", "cicustom"):
            if key in config:
                yield f"VM {vmid} has {key} {config[key]}"
        if UNFINISHED in str(config.get("tags")):
            yield f"VM {vmid} is unfinished"


def has_etcd_quorum(snapshot: Mapping[str, Any]) -> bool:
    """Return whether more than half of our cluster's voters are up. Without quorum, a dead Node stays Ready."""
    cluster = snapshot["k3s"][0]
    voters = [name.rpartition("-")[0] for name, kind in cluster["members"].items() if kind == "voter"]
    running = {vm["config"].get("name") for vm in snapshot["vms"].values() if vm["status"] == "running"}
    ready = [name for name in voters if cluster["nodes"].get(name, {}).get("ready")]
    alive = [name for name in ready if name in running or not name.startswith(OURS)]
    return 2 * len(alive) > len(voters)


def unsound_members(snapshot: Mapping[str, Any], ours: set[str]) -> Iterator[str]:
    """Yield each mismatch between the VMs, the Nodes, their passwords and the etcd members."""
    cluster = snapshot["k3s"][0]
    vms = {str(vm["config"].get("name")): vm["config"] for vm in snapshot["vms"].values()}
    for name, node in cluster["nodes"].items():
        if not name.startswith(OURS):
            continue
        if name not in vms or not str(vms[name].get("smbios1", "")).endswith(node["uuid"]):
            yield f"Node {name} is that of no VM"
        elif not node["ready"]:
            yield f"Node {name} is not Ready"
    yield from (f"{name} is no member" for name in vms if name in ours and name not in cluster["nodes"])
    members = {name.rpartition("-")[0] for name in cluster["members"]}
    yield from (f"etcd member {name} has no Node" for name in sorted(members - set(cluster["nodes"])))
    for secret in cluster["secrets"]:
        name = secret.removesuffix(".node-password.k3s")
        if name != secret and name not in cluster["nodes"]:
            yield f"secret {secret} is that of no Node"
