"""Says why a member of the cluster may not go down now: what is missing, being rebuilt, or not back yet."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType

from homelab.errors import HomelabError, Interrupted
from homelab.k3s_manager.bound_data import holds, members_without_node
from homelab.k3s_manager.cluster import Servers
from homelab.k3s_manager.objects import Document, EtcdMember, understanding
from homelab.k3s_manager.server import K3sServer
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
    return f"{workload['kind'].lower()} {_name(workload)}"


def _name(item: Document) -> str:
    return f"{item['metadata']['namespace']}/{item['metadata']['name']}"


def exhausted_budgets(objects: Sequence[Document]) -> list[Document]:
    """The disruption budgets that let no pod go now, but will once all their pods are ready.

    The others never will, as with one pod of which one has to run: waiting does not help there, and the drain says what
    does. Longhorn's own budgets are of that kind; it removes them itself during a drain.
    """
    budgets = [(one, one.get("status", {})) for one in objects if one["kind"] == "PodDisruptionBudget"]
    return [
        one
        for one, status in budgets
        if not status.get("disruptionsAllowed") and status.get("expectedPods", 0) > status.get("desiredHealthy", 0)
    ]


def broken_budgets(budgets: Sequence[Document], pods: Sequence[Document]) -> tuple[str, ...]:
    """Those of the budgets that would not let a drain evict these pods."""
    return tuple(
        f"the disruption budget {_name(budget)} allows no pod less"
        for budget in budgets
        if any(_covers(budget, pod) for pod in pods)
    )


def _covers(budget: Document, pod: Document) -> bool:
    """Is the pod one of the budget's, and evicted by a drain?"""
    metadata, selector = pod["metadata"], budget["spec"].get("selector")
    if selector is None or metadata["namespace"] != budget["metadata"]["namespace"]:
        return False
    labels = metadata.get("labels") or {}
    is_chosen = all(labels.get(key) == value for key, value in (selector.get("matchLabels") or {}).items())
    is_of_daemons = any(owner["kind"] == "DaemonSet" for owner in metadata.get("ownerReferences", []))
    return is_chosen and not is_of_daemons and all(holds(one, labels) for one in selector.get("matchExpressions") or [])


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
        status, name = volume.get("status"), volume["metadata"]["name"]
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
        is_drained = any(node.name != name and node.is_ready and not node.is_cordoned for node in nodes)
        with understanding("an object of Kubernetes"):
            reasons += unsafe_volumes(objects, {node.name for node in nodes})
            if budgets := exhausted_budgets(objects) if is_drained else []:
                reasons += broken_budgets(budgets, servers.ask(lambda server: _pods_on(server, name)))
            reasons += lost_pods(objects, before)
    except Interrupted:
        raise
    except HomelabError as error:
        reasons.append(f"it is unknown whether the cluster is well: {error}")
    return tuple(reasons)


def _state(server: K3sServer) -> list[Document]:
    """Workloads, disruption budgets and, if the cluster has Longhorn, its volumes and replicas.

    In one call, since each takes half a second on a small machine. It would fail if one kind were unknown.
    """
    has_longhorn = server.kubectl("get", "crd", LONGHORN[0], "--ignore-not-found", "-o", "name").stdout.strip()
    return server.objects(",".join([WORKLOADS, BUDGETS, *(LONGHORN if has_longhorn else ())]), "-A")


def _pods_on(server: K3sServer, name: str) -> list[Document]:
    """The pods on a Node that have not done their work."""
    fields = f"spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"
    return server.objects("pods", "-A", "--field-selector", fields)
