"""Says why a member of the cluster may not go down now: what is missing, being rebuilt, or not back yet."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType

from homelab.errors import HomelabError, Interrupted
from homelab.k3s_manager.cluster.budgets import blocking_budgets, may_recover
from homelab.k3s_manager.cluster.local_data import members_without_node
from homelab.k3s_manager.cluster.parsers import Document, EtcdMember, understanding
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.k3s_manager.cluster.workloads import name_of
from homelab.model import K3sNode

WORKLOADS = "deployments,statefulsets"
BUDGETS = "poddisruptionbudgets"
LONGHORN = ("volumes.longhorn.io", "replicas.longhorn.io")
SHOWN = 3
"""So many volumes are named in a reason."""
NOTHING: Mapping[str, int] = MappingProxyType({})

# --- Nodes and etcd ---------------------------------------------------------------------------------------------------


def what_is_missing(nodes: Sequence[K3sNode], members: Sequence[EtcdMember], except_name: str = "") -> str:
    """Why no member may be restarted now, apart from the one called `except_name`; empty if all are well."""
    off = [node.name for node in nodes if node.name != except_name and not is_well(node)]
    gone = members_without_node(members, nodes)
    learners = [member.name for member in members if member.is_learner]
    found = {"not Ready": off, "in etcd without a Node": gone, "in etcd without a vote": learners}
    return "; ".join(f"{why}: {', '.join(names)}" for why, names in found.items() if names)


def is_well(node: K3sNode) -> bool:
    """Is it Ready, and a healthy voter if it is in etcd?"""
    return node.is_ready and (not node.is_etcd or (node.is_etcd_voter and node.is_etcd_healthy))


def read_missing(servers: Servers, nodes: Sequence[K3sNode], except_name: str = "") -> str:
    """See what_is_missing. Asks etcd for its members, if the cluster has one."""
    has_etcd = any(node.is_etcd for node in nodes)
    return what_is_missing(nodes, servers.ask(K3sServer.etcd_members) if has_etcd else (), except_name)


# --- pods -------------------------------------------------------------------------------------------------------------


def ready_pods(objects: Sequence[Document]) -> dict[str, int]:
    """How many pods of each Deployment and StatefulSet are ready, by a name such as `deployment web/blog`."""
    return {_title(one): int(one.get("status", {}).get("readyReplicas") or 0) for one in _workloads(objects)}


def lost_pods(objects: Sequence[Document], before: Mapping[str, int]) -> tuple[str, ...]:
    """The workloads with fewer ready pods than `before`, unless a person has scaled them down."""
    wanted = {_title(one): int(one["spec"].get("replicas", 1)) for one in _workloads(objects)}
    expected = {title: min(before.get(title, 0), number) for title, number in wanted.items()}
    now = ready_pods(objects)
    return tuple(
        f"{title} has {now[title]} of {number} pods" for title, number in expected.items() if now[title] < number
    )


def _workloads(objects: Sequence[Document]) -> Iterator[Document]:
    return (one for one in objects if one["kind"] in ("Deployment", "StatefulSet"))


def _title(workload: Document) -> str:
    return f"{workload['kind'].lower()} {name_of(workload)}"


# --- Longhorn ---------------------------------------------------------------------------------------------------------


ROBUSTNESS = {
    "degraded": "rebuilds",
    "faulted": "has no healthy replica of",
    "unknown": "does not know the state of",
}
"""By a volume's status.robustness, unless that is `healthy`."""


def unsafe_volumes(objects: Sequence[Document], nodes: Collection[str]) -> tuple[str, ...]:
    """Longhorn's volumes that are attached and not healthy, apart from those that get no further replicas.

    `nodes` are the names of all Nodes. With one alone there is nothing to wait for: no other has, or gets, a replica.
    """
    replicas = [one["spec"] for one in objects if one["kind"] == "Replica"]
    found: dict[str, list[str]] = {state: [] for state in ROBUSTNESS}
    for volume in (one for one in objects if one["kind"] == "Volume" and len(nodes) > 1):
        status = volume.get("status")
        name = volume["metadata"]["name"]
        if not status or status["state"] != "attached" or status["robustness"] == "healthy":
            continue
        own = [one for one in replicas if one["volumeName"] == name]
        if status["robustness"] != "degraded" or _gets_replicas(volume, own, nodes):
            found[status["robustness"]].append(_claim(volume))
    return tuple(f"Longhorn {ROBUSTNESS[state]} {_listed(names)}" for state, names in found.items() if names)


def _gets_replicas(volume: Document, replicas: Sequence[Document], nodes: Collection[str]) -> bool:
    """Will a degraded volume have more healthy replicas than now?

    It stays as it is where all replicas that have a Node are healthy, and no Node is left for the others: there are too
    few, or Longhorn says that none can take one. Source: longhorn-manager, controller/volume_controller.go.
    """
    placed = [one for one in replicas if one.get("nodeID") in nodes]
    healthy = {one["nodeID"] for one in placed if one.get("healthyAt") and not one.get("failedAt")}
    if any(not one.get("healthyAt") or one.get("failedAt") for one in placed):
        return True
    conditions = {one["type"].lower(): one["status"] for one in volume["status"].get("conditions") or []}
    return conditions.get("scheduled") != "False" and len(healthy) < min(volume["spec"]["numberOfReplicas"], len(nodes))


def _claim(volume: Document) -> str:
    """The claim by which people know the volume, else its own name."""
    user = volume["status"].get("kubernetesStatus") or {}
    return f"{user['namespace']}/{user['pvcName']}" if user.get("pvcName") else str(volume["metadata"]["name"])


def _listed(names: Sequence[str]) -> str:
    more = ", ..." if len(names) > SHOWN else ""
    return f"{len(names)} volume{'s' if len(names) > 1 else ''} ({', '.join(names[:SHOWN])}{more})"


# --- reading from the cluster -----------------------------------------------------------------------------------------


def read_ready_pods(servers: Servers) -> dict[str, int]:
    """See ready_pods; none if no cluster is configured. Raises HomelabError."""
    if not servers.config.is_join_wanted:
        return {}
    objects = servers.ask(lambda server: server.objects(WORKLOADS, "-A"))
    with understanding("an object of Kubernetes"):
        return ready_pods(objects)


def reasons_to_wait(servers: Servers, name: str, before: Mapping[str, int] = NOTHING) -> tuple[str, ...]:
    """Why the machine of the Node called `name` may not go down now; empty if it may.

    `before` is what read_ready_pods gave before the first machine went down. What cannot be read is a reason, too.
    """
    if not servers.config.is_join_wanted:
        return ()
    reasons: list[str] = []
    try:
        nodes = servers.nodes()
        reasons += filter(None, [read_missing(servers, nodes, except_name=name)])
        objects = servers.ask(_state)
        with understanding("an object of Kubernetes"):
            reasons += unsafe_volumes(objects, {node.name for node in nodes})
            reasons += _read_blocking_budgets(servers, name, nodes, objects)
            reasons += lost_pods(objects, before)
    except Interrupted:
        raise
    except HomelabError as error:
        reasons.append(f"it is unknown whether the cluster is well: {error}")
    return tuple(reasons)


def budgets_to_wait_for(servers: Servers, name: str) -> tuple[str, ...]:
    """Return those of the reasons_to_wait that are disruption budgets, which block only this node.

    The result is also empty if the cluster cannot be read, so it never replaces a call of reasons_to_wait.
    """
    if not servers.config.is_join_wanted:
        return ()
    try:
        budgets = servers.ask(lambda server: server.objects(BUDGETS, "-A"))
        with understanding("a disruption budget"):
            return _read_blocking_budgets(servers, name, servers.nodes(), budgets) if budgets else ()
    except Interrupted:
        raise
    except HomelabError:
        return ()


def _state(server: K3sServer) -> list[Document]:
    """Workloads, disruption budgets and, if the cluster has Longhorn, its volumes and replicas.

    In one call, since each takes half a second on a small machine. It would fail if one kind were unknown.
    """
    has_longhorn = server.kubectl("get", "crd", LONGHORN[0], "--ignore-not-found", "-o", "name").stdout.strip()
    return server.objects(",".join([WORKLOADS, BUDGETS, *(LONGHORN if has_longhorn else ())]), "-A")


def _read_blocking_budgets(
    servers: Servers, name: str, nodes: Sequence[K3sNode], objects: Sequence[Document]
) -> tuple[str, ...]:
    """See blocking_budgets. Reads pods only in the namespaces that have an exhausted budget."""
    if not any(node.name != name and node.is_ready and not node.is_cordoned for node in nodes):
        return ()  # a node is not drained if no other can take its pods
    budgets = [one for one in objects if one["kind"] == "PodDisruptionBudget"]
    namespaces = sorted({one["metadata"]["namespace"] for one in budgets if may_recover(one)})

    def read_pods(server: K3sServer) -> list[Document]:
        return [pod for namespace in namespaces for pod in server.objects("pods", "-n", namespace)]

    return blocking_budgets(name, budgets, servers.ask(read_pods)) if namespaces else ()
