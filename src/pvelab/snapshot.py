"""Exports the emulator's state as plain data, so that tests can see what a run changed."""

from __future__ import annotations

import posixpath
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from pvelab.guest.guests import Guests
from pvelab.guest.machine import GuestMachine
from pvelab.k3s.cluster import Cluster
from pvelab.k3s.service import AgentProgram
from pvelab.kubernetes import kube_nodes
from pvelab.kubernetes.kube_objects import Document
from pvelab.proxmox.rules import storages, volumes
from pvelab.proxmox.state import Node, Volume, World
from pvelab.shell.files import FileSystem

FILE_FOLDERS = ("template/iso", "import", "snippets")


def snapshot(world: World, clusters: Iterable[Cluster]) -> dict[str, Any]:
    """VMs, volumes, the files that Proxmox serves to VMs, pools, and what k3s and etcd know."""
    return {
        "vms": vms(world),
        "volumes": {
            f"{node.hostname}/{name}": _volumes(world, node, name)
            for node in world.nodes.values()
            for name, storage in storages.all_storages(world).items()
            if storages.is_on(storage, node) and storages.is_active(world, storage, node)
        },
        "files": {node.hostname: _files(world, node) for node in world.nodes.values()},
        "pools": {name: pool.comment for name, pool in world.pools.items()},
        "k3s": [_cluster(cluster) for cluster in clusters],
    }


@dataclass(frozen=True, slots=True)
class Vitals:
    """What is true in the emulator at one moment, whether or not Proxmox and k3s report it yet."""

    writers: Counter[Volume]
    """How many running VMs have each disk."""
    volumes: frozenset[Volume]
    voters: frozenset[str]
    live_voters: frozenset[str]

    @property
    def has_quorum(self) -> bool:
        return 2 * len(self.live_voters) > len(self.voters)


def read_vitals(world: World, guests: Guests) -> Vitals:
    """Return who uses the disks and who votes in etcd."""
    machines = filter(None, map(guests.machine_if_on, world.vms.values()))
    voters = [voter for cluster in guests.clusters.left for voter in cluster.etcd.voters]
    return Vitals(
        writers=Counter(disk.volume for machine in machines for disk in machine.devices.disks.values()),
        volumes=frozenset(volume for storage in world.volumes.values() for volume in storage.values()),
        voters=frozenset(voter.node_name for voter in voters),
        live_voters=frozenset(voter.node_name for voter in voters if voter.is_up),
    )


def vms(world: World) -> dict[int, dict[str, Any]]:
    """VMs by VMID."""
    return {
        vmid: {"node": vm.node, "status": vm.qmp, "config": dict(vm.config), "pending": dict(vm.pending)}
        for vmid, vm in sorted(world.vms.items())
    }


def read_guest(machine: GuestMachine) -> dict[str, Any]:
    """Return a machine's network, and the role and flags of each k3s that runs on it."""
    programs = (program for program in machine.systemd.running() if isinstance(program, AgentProgram))
    kube_vip = machine.surroundings.clusters.kube_vip
    return {
        "address": machine.address,
        "macs": {nic.name: nic.mac for nic in machine.hardware.nics},
        "k3s": [[program.run.argv[1], *program.settings.arguments] for program in programs],
        "runs_kube_vip": kube_vip is not None and machine.address in kube_vip.list_candidates(),
    }


def _cluster(cluster: Cluster) -> dict[str, Any]:
    return {
        "nodes": {node["metadata"]["name"]: _kubernetes_node(node) for node in cluster.store.list("nodes")},
        "secrets": sorted(secret["metadata"]["name"] for secret in cluster.store.list("secrets")),
        "members": {member.name: "learner" if member.is_learner else "voter" for member in cluster.etcd.members},
        "tokens": sorted(cluster.tokens.bootstrap),
        "fetched_flags": {name: list(flags) for name, flags in cluster.fetched_flags.items() if flags},
        "diverged": sorted(member.node_name for member in cluster.etcd.members if member.divergence),
        "lost_writes": list(cluster.lost_writes),
    }


def _kubernetes_node(node: Document) -> dict[str, Any]:
    return {
        "ready": kube_nodes.is_ready(node),
        "uid": node["metadata"]["uid"],
        "uuid": node["status"]["nodeInfo"]["systemUUID"],
        "version": node["status"]["nodeInfo"]["kubeletVersion"],
        "labels": dict(node["metadata"]["labels"]),
        "taints": [taint["key"] for taint in node["spec"].get("taints", [])],
        "unschedulable": node["spec"].get("unschedulable", False),
    }


def _volumes(world: World, node: Node, storage: str) -> dict[str, int]:
    place = volumes.at(world, node, storage)
    return {one.volid: one.size_bytes for one in volumes.listing(place) if one.content == "images"}


def _files(world: World, node: Node) -> dict[str, str]:
    folders = [
        posixpath.join(storage.path, below)
        for storage in storages.all_storages(world).values()
        if storages.in_folder(storage) and storages.is_on(storage, node)
        for below in FILE_FOLDERS
    ]
    return {path: node.files.content(path).digest() for folder in folders for path in _paths(node.files, folder)}


def _paths(files: FileSystem, folder: str) -> list[str]:
    if not files.is_folder(folder):
        return []
    paths = [posixpath.join(folder, name) for name in files.names(folder)]
    return [path for path in paths if files.is_file(path)]
