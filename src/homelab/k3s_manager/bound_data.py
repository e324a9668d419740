"""Finds what the cluster would lose with a VM: volumes and host paths on its disk, and its vote in etcd."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab.errors import HomelabError
from homelab.k3s_manager.cluster import Servers
from homelab.k3s_manager.cluster_of_vm import membership_of
from homelab.k3s_manager.objects import Document, EtcdMember, understanding
from homelab.k3s_manager.paths import is_below
from homelab.k3s_manager.server import K3sServer
from homelab.model import TAG_SERVER, DeletionRisks, K3sFacts, K3sNode, VmFacts

# --- volumes and host paths -------------------------------------------------------------------------------------------


HOST_NAME_LABEL = "kubernetes.io/hostname"
UNUSED_PHASES = frozenset({"Available", "Pending"})
FINISHED_PHASES = frozenset({"Succeeded", "Failed"})
ONCE = frozenset({"Never", "OnFailure"})
SYSTEM_PATHS = ("/boot", "/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/tmp", "/usr", "/var/log", "/var/run")
SYSTEM_FOLDERS = frozenset(
    {"bin", "boot", "dev", "etc", "home", "lib", "lib32", "lib64", "libx32", "lost+found", "proc", "run", "sbin"}
    | {"bin.usr-is-merged", "lib.usr-is-merged", "sbin.usr-is-merged", "snap", "sys", "tmp", "usr", "var"}
)
STORES = ("/var/lib/longhorn", "/var/lib/rook", "/var/openebs")
"""Where a DaemonSet keeps the volumes of a cluster's own storage: its pods stay when the Node is drained."""
KUBERNETES_PATHS = ("/opt/cni", "/var/lib/cni", "/var/lib/containerd", "/var/lib/kubelet", "/var/lib/rancher/k3s/agent")
FOLDER_TYPES = frozenset({"", "Directory", "DirectoryOrCreate"})
"""The types of a hostPath that is no file, socket or device."""
PLAIN_PATH = re.compile(r"(/\w[\w.-]*)+", re.ASCII)
Labels = Mapping[str, str]


def bound_to(
    name: str,
    nodes: Mapping[str, Labels],
    volumes: Sequence[Document],
    pods: Sequence[Document],
    kept: Sequence[str] = (),
) -> tuple[str, ...]:
    """Describe the volumes and host paths that exist only on the Node `name`, and not in the folders `kept`.

    `nodes` has the labels of all Nodes, `pods` are those on this Node and those on none. If the Node is gone, its only
    label is taken to be its host name. Raises Misunderstood if an object cannot be parsed, so that no data is
    overlooked.
    """
    labels = nodes.get(name, {HOST_NAME_LABEL: name})
    others = [labels for other, labels in nodes.items() if other != name]
    with understanding(f"{name}: what is bound to it"):
        own_pods = [pod for pod in pods if _is_active(pod) and _belongs_here(pod, (name, labels), others)]
        claimed = {claim for pod in own_pods for claim in _claims(pod)}
        bound = (one for one in volumes if _is_bound(one, (name, labels), others, claimed))
        found = [_volume(one) for one in bound if not is_below(path_of(one), kept)]
        return (*found, *(text for pod in own_pods for text in _host_paths(pod, kept)))


def movable_folders(
    name: str, nodes: Mapping[str, Labels], volumes: Sequence[Document], pods: Sequence[Document]
) -> tuple[str, ...]:
    """The outermost host paths and folders of volumes that may move to the data disk; the arguments as in bound_to.

    Not those of a pod that another Node may run: when this one is drained, it would go on there without its files.
    """
    labels = nodes.get(name, {HOST_NAME_LABEL: name})
    others = [labels for other, labels in nodes.items() if other != name]
    with understanding(f"{name}: what is bound to it"):
        own_pods = [pod for pod in pods if _is_active(pod) and _belongs_here(pod, (name, labels), others)]
        pinned = [pod for pod in own_pods if _runs_only_here(pod, (name, labels), others)]
        claimed = {claim for pod in pinned for claim in _claims(pod)}
        paths = [path_of(one) for one in volumes if _is_bound(one, (name, labels), others, claimed)]
        paths += [path for pod in pinned for path in _paths_of(pod)]
        roaming = [path for pod in own_pods if pod not in pinned for path in _paths_of(pod)]
    folders = {path.rstrip("/") for path in paths if is_owners(path.rstrip("/"))}
    folders = {one for one in folders if not any(is_below(path, [one]) for path in roaming)}
    return tuple(sorted(one for one in folders if not is_below(one, list(folders - {one}))))


class PlacedPod(NamedTuple):
    """A pod that is to run on `node`. `name` and `claims` are NAMESPACE/NAME; `folders` are host paths with data."""

    name: str
    node: str
    is_pinned: bool
    claims: tuple[str, ...]
    folders: tuple[str, ...]


def placed_pods(nodes: Mapping[str, Labels], pods: Sequence[Document]) -> list[PlacedPod]:
    """Those of all pods that are on a Node, or may run on only one."""
    found = []
    for name, labels in nodes.items():
        own, others = (name, labels), [theirs for other, theirs in nodes.items() if other != name]
        for pod in pods:
            if pod["spec"].get("nodeName", "") in (name, "") and _is_active(pod) and _belongs_here(pod, own, others):
                title, claims = "{namespace}/{name}".format_map(pod["metadata"]), tuple(map("/".join, _claims(pod)))
                found.append(PlacedPod(title, name, _runs_only_here(pod, own, others), claims, _folders_of(pod)))
    return found


def _folders_of(pod: Document) -> tuple[str, ...]:
    sources = (volume["hostPath"] for volume in pod["spec"].get("volumes", []) if "hostPath" in volume)
    paths = (one.get("path", "/") for one in sources if one.get("type", "") in FOLDER_TYPES)
    return tuple(filter(_may_hold_data, paths))


def _may_hold_data(path: str) -> bool:
    """Is it a path outside of the folders of the system and of Kubernetes?"""
    return path != "/" and not is_below(path, (*SYSTEM_PATHS, *KUBERNETES_PATHS))


def is_owners(path: str) -> bool:
    """Is it a place that neither Ubuntu nor Kubernetes uses, such as /opt/homeassistant or a folder in a home?"""
    if not PLAIN_PATH.fullmatch(path) or is_below(path, KUBERNETES_PATHS):
        return False
    top, *below = path[1:].split("/")
    return len(below) > 1 if top == "home" else top not in SYSTEM_FOLDERS and path != "/root"


def _is_bound(
    volume: Document, own: tuple[str, Labels], others: Sequence[Labels], claimed: set[tuple[str, str]]
) -> bool:
    """Is this Node (name and labels) the only one that has the volume?

    A hostPath volume without node affinity is taken to be where the pod that claims it runs.
    """
    spec = volume["spec"]
    if volume.get("status", {}).get("phase", "") in UNUSED_PHASES:
        return False
    if terms := _terms_of(volume):
        name, labels = own
        return _fits(terms, labels, name) and not any(_fits(terms, one, one.get(HOST_NAME_LABEL, "")) for one in others)
    claim = spec.get("claimRef") or {}
    return "hostPath" in spec and (claim.get("namespace", ""), claim.get("name", "")) in claimed


def only_node_of(volume: Document, nodes: Mapping[str, Labels]) -> str:
    """The one Node that the volume's node affinity allows; empty if it allows none or several, or if it has none."""
    fitting = [name for name, labels in nodes.items() if _fits(_terms_of(volume), labels, name)]
    return fitting[0] if len(fitting) == 1 else ""


def _terms_of(volume: Document) -> list[Document]:
    return list(volume["spec"].get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", []))


def _fits(terms: Sequence[Document], labels: Labels, name: str) -> bool:
    """Does the Node with these labels match one of the node selector terms?"""
    return any(
        all(holds(one, labels) for one in term.get("matchExpressions", []))
        and all(holds(one, {"metadata.name": name}) for one in term.get("matchFields", []))
        for term in terms
    )


def holds(requirement: Document, labels: Labels) -> bool:
    """Do the labels meet one expression of a selector?"""
    key, values = requirement["key"], requirement.get("values", [])
    match requirement["operator"]:
        case "In":
            return key in labels and labels[key] in values
        case "NotIn":
            return labels.get(key) not in values
        case "Exists":
            return key in labels
        case "DoesNotExist":
            return key not in labels
        case operator:
            raise ValueError(f"node selector operator {operator}")


def path_of(volume: Document) -> str:
    """Where it lies on its Node; empty if a driver knows that alone."""
    spec = volume["spec"]
    return str((spec.get("local") or spec.get("hostPath") or {}).get("path", ""))


def _volume(volume: Document) -> str:
    name, spec = volume["metadata"]["name"], volume["spec"]
    claim = spec.get("claimRef")
    kind = spec.get("storageClassName") or "no storage class"
    return f"{claim['namespace']}/{claim['name']} (volume {name}, {kind})" if claim else f"volume {name} ({kind})"


def _is_active(pod: Document) -> bool:
    """Is the pod to run on, and not one of a DaemonSet or a static pod? Those that keep volumes always count.

    A shutdown of its machine ends a pod too: as Terminated, or as if it had done its work, which only a Job's pod has.
    """
    if any(is_below(path, STORES) for path in _paths_of(pod)):
        return True
    owners = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", [])}
    status = pod.get("status", {})
    is_over = status.get("phase", "") in FINISHED_PHASES and status.get("reason") != "Terminated"
    return not owners & {"DaemonSet", "Node"} and not (is_over and pod["spec"].get("restartPolicy") in ONCE)


def _belongs_here(pod: Document, own: tuple[str, Labels], others: Sequence[Labels]) -> bool:
    """Is it on this Node, or is it to run and no other Node may have it?

    The second is what is left of a pod that was deleted after its machine had died.
    """
    return bool(pod["spec"].get("nodeName")) or _runs_only_here(pod, own, others)


def _runs_only_here(pod: Document, own: tuple[str, Labels], others: Sequence[Labels]) -> bool:
    spec = pod["spec"]
    terms = spec.get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution", {})

    def may_run_on(labels: Labels, name: str) -> bool:
        selected = all(labels.get(key) == value for key, value in spec.get("nodeSelector", {}).items())
        return selected and (not terms or _fits(terms["nodeSelectorTerms"], labels, name))

    name, labels = own
    return may_run_on(labels, name) and not any(may_run_on(one, one.get(HOST_NAME_LABEL, "")) for one in others)


def _claims(pod: Document) -> Iterator[tuple[str, str]]:
    for volume in pod["spec"].get("volumes", []):
        if "persistentVolumeClaim" in volume:
            yield pod["metadata"]["namespace"], volume["persistentVolumeClaim"]["claimName"]


def _host_paths(pod: Document, kept: Sequence[str]) -> Iterator[str]:
    """The pod's hostPath volumes, except those in `kept` folders and in those of the system and of Kubernetes."""
    for path in _paths_of(pod):
        if _may_hold_data(path) and not is_below(path, kept):
            yield f"host path {path} (pod {pod['metadata']['namespace']}/{pod['metadata']['name']})"


def _paths_of(pod: Document) -> Iterator[str]:
    return (volume["hostPath"].get("path", "/") for volume in pod["spec"].get("volumes", []) if "hostPath" in volume)


# --- reading from the cluster -----------------------------------------------------------------------------------------


def read_deletion_risks(
    servers: Servers, vm: VmFacts, k3s: K3sFacts, kept: Sequence[str] = (), *, may_move: bool = False
) -> DeletionRisks:
    """What the cluster would lose with the VM, if it were not for the folders `kept` and those that it `may_move`.

    Nothing if no server answers or the VM never was a member.
    """
    name, uuid = vm.config.name.lower(), vm.config.uuid
    own = [node for node in k3s.nodes if node.system_uuid == uuid]
    membership = membership_of(vm.config)
    if not k3s.is_known or not (own or membership.is_member):
        return DeletionRisks()
    if servers.cluster and not membership.is_in(servers.cluster, k3s.nodes):
        return DeletionRisks(other_cluster=membership.ca_hash or None)
    names = [node.name for node in own]
    if name not in names and not any(node.name == name and node.is_ready for node in k3s.nodes):
        names.append(name)  # its Node is gone, or was that of the VM from which this one was cloned
    is_server = TAG_SERVER in vm.config.tags or any(node.is_server for node in own)
    has_etcd = any(node.is_etcd for node in k3s.nodes)
    risks = _data(servers, names, k3s.nodes, kept, may_move=may_move)
    return risks._replace(nodeless_members=_nodeless_members(servers, k3s.nodes) if is_server and has_etcd else ())


def _data(
    servers: Servers, names: Sequence[str], nodes: Sequence[K3sNode], kept: Sequence[str], *, may_move: bool
) -> DeletionRisks:
    labels = {node.name: node.labels for node in nodes}

    def look(server: K3sServer) -> DeletionRisks:
        volumes, waiting = server.objects("pv"), pods_on(server, "")
        pods = {name: [*pods_on(server, name), *waiting] for name in names}
        folders = {one for name in names if kept for one in movable_folders(name, labels, volumes, pods[name])}
        movable = tuple(sorted(one for one in folders if not is_below(one, kept)))
        safe = (*kept, *(movable if may_move else ()))
        found = (text for name in names for text in bound_to(name, labels, volumes, pods[name], safe))
        return DeletionRisks(data=tuple(dict.fromkeys(found)), movable=movable)

    def pods_on(server: K3sServer, name: str) -> list[Document]:
        """Of no Node if the name is empty."""
        return server.objects("pods", "-A", "--field-selector", f"spec.nodeName={name}")

    try:
        return servers.ask(look)
    except HomelabError:
        return DeletionRisks(data=None)


def _nodeless_members(servers: Servers, nodes: Sequence[K3sNode]) -> tuple[str, ...] | None:
    try:
        return members_without_node(servers.ask(K3sServer.etcd_members), nodes)
    except HomelabError:
        return None


def members_without_node(members: Iterable[EtcdMember], nodes: Sequence[K3sNode]) -> tuple[str, ...]:
    """Names of the voting etcd members without a Node. Each Node accounts for one member of its name."""
    free = {node.name for node in nodes if node.is_etcd}
    found = []
    for member in members:
        if member.node in free:
            free.remove(member.node)
        elif not member.is_learner:
            found.append(member.name)
    return tuple(found)
