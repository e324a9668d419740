"""Reads Longhorn's volumes, and finds those that are unhealthy or would go offline with a Node."""

from collections.abc import Collection, Sequence

from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool

LONGHORN = ("volumes.longhorn.io", "replicas.longhorn.io")
MAX_VOLUMES_SHOWN = 3
"""Maximum number of volumes to name in a message."""
ROBUSTNESS = {
    "degraded": "is rebuilding",
    "faulted": "has no healthy replica of",
    "unknown": "does not know the state of",
}
"""Message fragment for each value of a volume's status.robustness other than `healthy`."""


def describe_unsafe_volumes(objects: Sequence[KubeObject], nodes: Collection[str]) -> tuple[str, ...]:
    """Describe the attached Longhorn volumes that are unhealthy, except those that will get no more replicas.

    `nodes` are the names of all Nodes. A single-node cluster has nothing to wait for, because no other Node has or will
    get a replica.
    """
    replicas = [item["spec"] for item in objects if item["kind"] == "Replica"]
    claims_by_state: dict[str, list[str]] = {state: [] for state in ROBUSTNESS}
    volumes = [item for item in objects if item["kind"] == "Volume"] if len(nodes) > 1 else []

    for volume in volumes:
        status = volume.get("status")
        name = volume["metadata"]["name"]
        if not status or status["state"] != "attached" or status["robustness"] == "healthy":
            continue
        volume_replicas = [replica for replica in replicas if replica["volumeName"] == name]
        if status["robustness"] != "degraded" or _will_gain_replicas(volume, volume_replicas, nodes):
            claims_by_state[status["robustness"]].append(name_volume(volume))

    return tuple(
        f"Longhorn {ROBUSTNESS[state]} {summarize_volumes(names)}" for state, names in claims_by_state.items() if names
    )


def _will_gain_replicas(volume: KubeObject, replicas: Sequence[KubeObject], nodes: Collection[str]) -> bool:
    """Check whether a degraded volume will gain healthy replicas.

    It will not if all scheduled replicas are healthy and no Node is left for the others, either because there are too
    few Nodes or because Longhorn reports that none can take one. Source: longhorn-manager,
    controller/volume_controller.go.
    """
    scheduled = [replica for replica in replicas if replica.get("nodeID") in nodes]
    if not all(map(is_healthy_replica, scheduled)):
        return True
    if is_unschedulable(volume):
        return False
    possible_count: int = min(volume["spec"]["numberOfReplicas"], len(nodes))
    return len({replica["nodeID"] for replica in scheduled}) < possible_count


def is_unschedulable(volume: KubeObject) -> bool:
    """Check whether Longhorn has found no disk for one of the volume's replicas."""
    conditions = {item["type"].lower(): item["status"] for item in volume["status"].get("conditions") or []}
    return conditions.get("scheduled") == "False"


def is_healthy_replica(replica: KubeObject) -> bool:
    return bool(replica.get("healthyAt") and not replica.get("failedAt"))


def list_volumes_going_offline(
    objects: Sequence[KubeObject], leaving: Collection[str], online: Collection[str]
) -> list[str]:
    """Name the Longhorn volumes that have healthy replicas on the `leaving` Nodes, and on no other `online` one."""
    replicas = [item["spec"] for item in objects if item["kind"] == "Replica"]
    healthy = [replica for replica in replicas if is_healthy_replica(replica)]
    staying = set(online).difference(leaving)
    affected = {replica["volumeName"] for replica in healthy if replica.get("nodeID") in leaving}
    affected -= {replica["volumeName"] for replica in healthy if replica.get("nodeID") in staying}
    return [name_volume(item) for item in objects if item["kind"] == "Volume" and item["metadata"]["name"] in affected]


def name_volume(volume: KubeObject) -> str:
    """Return the name that users know the volume by: its claim if it has one, otherwise its own name."""
    binding = volume["status"].get("kubernetesStatus") or {}
    return f"{binding['namespace']}/{binding['pvcName']}" if binding.get("pvcName") else str(volume["metadata"]["name"])


def summarize_volumes(names: Sequence[str]) -> str:
    more = ", ..." if len(names) > MAX_VOLUMES_SHOWN else ""
    return f"{len(names)} volume{'s' if len(names) > 1 else ''} ({', '.join(names[:MAX_VOLUMES_SHOWN])}{more})"


def read_volumes_going_offline(
    servers: ServerPool, leaving: Collection[str], *, only_attached: bool = False
) -> list[str]:
    """Name the Longhorn volumes whose last replica is on one of these Nodes. Raises Failed."""
    if not (objects := servers.ask(read_longhorn_objects)):
        return []
    online = [node.name for node in servers.nodes() if node.is_ready and not node.is_stopped_on_purpose]
    with parse_errors_for("a Longhorn volume"):
        relevant = [item for item in objects if not (only_attached and _is_detached_volume(item))]
        return list_volumes_going_offline(relevant, leaving, online)


def read_rebuilding_volumes(servers: ServerPool) -> tuple[str, ...]:
    """Describe the Longhorn volumes that are regaining a replica. Raises Failed."""
    if not (objects := servers.ask(read_longhorn_objects)):
        return ()
    with parse_errors_for("a Longhorn volume"):
        degraded = [item for item in objects if item.get("status", {}).get("robustness") == "degraded"]
        replicas = [item for item in objects if item["kind"] == "Replica"]
        return describe_unsafe_volumes([*degraded, *replicas], {node.name for node in servers.nodes()})


def _is_detached_volume(item: KubeObject) -> bool:
    return (item["kind"], item.get("status", {}).get("state")) == ("Volume", "detached")


def has_longhorn(server: K3sServer) -> bool:
    return bool(server.kubectl("get", "crd", LONGHORN[0], "--ignore-not-found", "-o", "name").stdout.strip())


def read_longhorn_objects(server: K3sServer) -> list[KubeObject]:
    """Read Longhorn's volumes and replicas, or nothing if it is not installed. Raises Failed."""
    return server.objects(",".join(LONGHORN), "-A") if has_longhorn(server) else []
