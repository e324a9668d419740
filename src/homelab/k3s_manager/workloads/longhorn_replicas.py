"""Where Longhorn keeps the replicas of its volumes, and which volumes have lost one for good.

Source: longhorn-manager, controller/volume_controller.go and scheduler/replica_scheduler.go.
"""

import posixpath
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from homelab.errors import join_hints, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads.longhorn_volumes import (
    is_healthy_replica,
    is_unschedulable,
    name_volume,
    read_longhorn_objects,
)
from homelab.model import K3sNode
from homelab.model.taints import repel_pods

DRIVER = "driver.longhorn.io"
SHOW_REASON = run_hint("To see Longhorn's own reason, run:", "kubectl describe volumes.longhorn.io -A")
MAKE_ROOM = join_hints(
    "By default, Longhorn puts no replica on a disk that would be over 75% full. Free space, or raise VM_DISK_SIZE_n.",
    SHOW_REASON,
)


class Replica(NamedTuple):
    """A directory that Longhorn treats as a complete copy of a volume."""

    volume: str
    """The volume's claim as NAMESPACE/NAME, or else its name."""
    node: str
    path: str
    has_failed: bool = False
    """It no longer gets the volume's writes. Longhorn may still return to it if all others fail."""


class Shortage(NamedTuple):
    """A volume that lacks replicas although there are nodes for them."""

    volume: str
    holders: frozenset[str]
    """The nodes that have a healthy replica."""
    missing_count: int


def read_replicas(server: K3sServer) -> tuple[Replica, ...]:
    """Return the replicas that have had their volume's data, or none without Longhorn. Raises Failed."""
    objects = read_longhorn_objects(server)
    with parse_errors_for("a Longhorn replica"):
        return tuple(list_replicas(objects))


def list_replicas(objects: Sequence[KubeObject]) -> Iterator[Replica]:
    """Yield the replicas that have a directory. A new one has none yet, and the v2 engine uses block devices."""
    names = {volume["metadata"]["name"]: name_volume(volume) for volume in _list_volumes(objects)}
    for spec in _list_replica_specs(objects):
        if spec.get("healthyAt") and spec.get("dataDirectoryName") and spec.get("dataEngine") != "v2":
            path = posixpath.normpath(f"{spec['diskPath']}/replicas/{spec['dataDirectoryName']}")
            volume = names.get(spec["volumeName"]) or str(spec["volumeName"])
            yield Replica(volume, spec["nodeID"], path, has_failed=bool(spec.get("failedAt")))


def read_shortages(server: K3sServer, nodes: Iterable[K3sNode]) -> list[Shortage]:
    """Return the volumes for which Longhorn cannot put a missing replica on any of these nodes. Raises Failed."""
    objects = read_longhorn_objects(server)
    with parse_errors_for("a Longhorn volume"):
        return list(list_shortages(objects, nodes))


def list_shortages(objects: Sequence[KubeObject], nodes: Iterable[K3sNode]) -> Iterator[Shortage]:
    """Yield each such volume. One that merely asks for more replicas than there are nodes lacks nothing."""
    specs = _list_replica_specs(objects)
    usable = {node.name for node in nodes if _accepts_replicas(node, specs)}
    for volume in filter(_stays_degraded, _list_volumes(objects)):
        own = [spec for spec in specs if spec["volumeName"] == volume["metadata"]["name"]]
        live = [spec for spec in own if spec.get("nodeID") and not spec.get("failedAt")]  # healthy or rebuilding
        vacant = usable - {spec["nodeID"] for spec in live}
        missing_count = min(volume["spec"]["numberOfReplicas"] - len(live), len(vacant))
        if missing_count > 0:
            holders = frozenset(spec["nodeID"] for spec in live if is_healthy_replica(spec))
            yield Shortage(name_volume(volume), holders, missing_count)


def list_faulted(objects: Sequence[KubeObject]) -> dict[str, set[str]]:
    """Return the volumes whose replicas have all failed, each with the nodes that those replicas are on."""
    specs = [spec for spec in _list_replica_specs(objects) if spec.get("nodeID")]
    return {
        name_volume(volume): {spec["nodeID"] for spec in specs if spec["volumeName"] == volume["metadata"]["name"]}
        for volume in _list_volumes(objects)
        if volume["status"].get("robustness") == "faulted"
    }


def _stays_degraded(volume: KubeObject) -> bool:
    return volume["status"].get("robustness") == "degraded" and is_unschedulable(volume)


def _accepts_replicas(node: K3sNode, specs: Sequence[KubeObject]) -> bool:
    """Check whether Longhorn can use the node. It runs on a tainted one only if it has been given a toleration."""
    runs_longhorn = not repel_pods(node.taints) or any(spec.get("nodeID") == node.name for spec in specs)
    return node.is_ready and not node.is_cordoned and runs_longhorn


def _list_volumes(objects: Sequence[KubeObject]) -> list[KubeObject]:
    return [item for item in objects if item["kind"] == "Volume" and item.get("status")]


def _list_replica_specs(objects: Sequence[KubeObject]) -> list[KubeObject]:
    return [item["spec"] for item in objects if item["kind"] == "Replica"]
