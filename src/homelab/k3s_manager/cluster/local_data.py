"""Finds what the cluster would lose with a VM: volumes and host paths on its disk, and its vote in etcd."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab.errors import HomelabError
from homelab.guest.host_path_rules import can_move, canonical
from homelab.guest.path_inspection import Finding
from homelab.guest.paths import is_below
from homelab.k3s_manager.cluster.parsers import Document, EtcdMember, understanding
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.k3s_manager.cluster.workloads import (
    WORKLOAD_KINDS,
    claims_of,
    host_paths_of,
    is_dormant,
    name_of,
    owners_of,
    pod_spec_of,
)
from homelab.model import TAG_SERVER, DeletionRisks, K3sFacts, K3sNode, VmFacts

HOST_NAME_LABEL = "kubernetes.io/hostname"
UNUSED_PHASES = frozenset({"Available", "Pending"})
FINISHED_PHASES = frozenset({"Succeeded", "Failed"})
ONCE = frozenset({"Never", "OnFailure"})
PER_NODE_OWNERS = frozenset({"DaemonSet", "Node"})
STORES = ("/var/lib/longhorn", "/var/lib/rook", "/var/openebs")
"""Where a cluster's own storage keeps its volumes."""
Labels = Mapping[str, str]
Inspect = Callable[[Collection[str]], Mapping[str, Finding]]
"""Examines paths in a VM. A path is absent from the result if the VM cannot be asked."""

# --- where pods run ---------------------------------------------------------------------------------------------------


class PlacedPod(NamedTuple):
    """A pod that runs on `node`, or waits for it. `name` and `claims` are NAMESPACE/NAME.

    `is_pinned`: no replacement for it would start on another node. `folders` are its writable host paths that can hold
    workload data, and `mounted` also has the read-only ones. `template_of` is empty for a real pod. Otherwise it is
    the kind of the workload `name`, which has no pod with these folders here now but may have left data on the node.
    """

    name: str
    node: str
    is_pinned: bool
    claims: tuple[str, ...]
    folders: tuple[str, ...]
    mounted: tuple[str, ...] = ()
    template_of: str = ""


def placed_pods(
    nodes: Mapping[str, Labels],
    pods: Sequence[Document],
    volumes: Sequence[Document] = (),
    workloads: Sequence[Document] = (),
) -> list[PlacedPod]:
    """Return the pods that are on a node or can run on only one, followed by the pod templates of `workloads`.

    A pod that its PersistentVolume pins is recognized only with `volumes`, and one whose template has a nodeName only
    with `workloads` (see WORKLOAD_KINDS).
    """
    by_claim = {_claim_of(volume): volume for volume in volumes}
    with_node_name = {(one["kind"], name_of(one)) for one in workloads if pod_spec_of(one).get("nodeName")}
    placed = []
    for pod in filter(_is_active, pods):
        spec = pod["spec"]
        claims = claims_of(spec, pod["metadata"]["namespace"])
        eligible = _eligible_nodes(spec, [by_claim[claim] for claim in claims if claim in by_claim], nodes)
        node = spec.get("nodeName") or (eligible[0] if len(eligible) == 1 else "")
        if node not in nodes:
            continue
        owners = owners_of(pod)
        is_per_node = any(kind in PER_NODE_OWNERS for kind, _ in owners)
        is_pinned = set(eligible) <= {node} or not owners or is_per_node or bool(owners & with_node_name)
        mounted = host_paths_of(spec, only_writable=False)
        placed.append(PlacedPod(name_of(pod), node, is_pinned, claims, host_paths_of(spec), mounted))
    templates = [one for workload in workloads for one in _placed_templates(workload, nodes, by_claim, placed)]
    return placed + templates


def _placed_templates(
    workload: Document, nodes: Mapping[str, Labels], by_claim: Mapping[str, Document], pods: Sequence[PlacedPod]
) -> Iterator[PlacedPod]:
    """Yield the template for each node on which the workload may have data that none of the `pods` shows."""
    spec = pod_spec_of(workload)
    kind = workload["kind"]
    claims = claims_of(spec, workload["metadata"]["namespace"])
    eligible = _eligible_nodes(spec, [by_claim[claim] for claim in claims if claim in by_claim], nodes)
    if spec.get("nodeName"):
        eligible = [spec["nodeName"]] if spec["nodeName"] in nodes else []
    is_pinned = kind == "DaemonSet" or len(eligible) == 1
    if not (is_dormant(workload) or (is_pinned and kind != "Job")):
        return
    for node in eligible:
        shown = {item for pod in pods if pod.node == node for item in (*pod.claims, *pod.folders)}
        new_claims = tuple(claim for claim in claims if claim not in shown)
        folders = tuple(path for path in host_paths_of(spec) if path not in shown)
        if new_claims or folders:
            yield PlacedPod(name_of(workload), node, is_pinned, new_claims, folders, folders, kind)


def _is_active(pod: Document) -> bool:
    """Tell whether a pod is meant to keep running. One that is Terminating is, and one that uses STORES always counts.

    A shutdown of its machine ends a pod too: as Terminated, or as if it had done its work, which only a Job's pod has.
    """
    if any(is_below(path, STORES) for path in host_paths_of(pod["spec"])):
        return True
    status = pod.get("status", {})
    is_over = status.get("phase", "") in FINISHED_PHASES and status.get("reason") != "Terminated"
    return not (is_over and pod["spec"].get("restartPolicy") in ONCE)


def _eligible_nodes(spec: Document, volumes: Sequence[Document], nodes: Mapping[str, Labels]) -> list[str]:
    """Return the nodes that the pod's nodeSelector, its node affinity and the affinity of its volumes all allow."""
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    own_terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", [])
    constraints = [terms for terms in (own_terms, *map(_terms_of, volumes)) if terms]
    return [
        name
        for name, labels in nodes.items()
        if all(labels.get(key) == value for key, value in spec.get("nodeSelector", {}).items())
        and all(_fits(terms, labels, name) for terms in constraints)
    ]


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
    key = requirement["key"]
    values = requirement.get("values", [])
    match requirement["operator"]:
        case "In":
            return key in labels and labels[key] in values
        case "NotIn":
            return labels.get(key) not in values
        case "Exists":
            return key in labels
        case "DoesNotExist":
            return key not in labels
        case "Gt" | "Lt" as operator:
            try:
                difference = int(labels[key]) - int(values[0])
            except (KeyError, ValueError):  # Kubernetes does not match a label that is missing or is not an integer
                return False
            return difference > 0 if operator == "Gt" else difference < 0
        case operator:
            raise ValueError(f"node selector operator {operator}")


# --- volumes and host paths -------------------------------------------------------------------------------------------


class LocalData(NamedTuple):
    """A volume or host path that exists only on one node. `path` is empty if only a storage driver knows it.

    `unpinned_pod` names a pod that uses it and would start on another node without it. `is_presumed`: only a pod
    template suggests that it is on this node.
    """

    path: str
    description: str
    is_volume: bool = False
    unpinned_pod: str = ""
    is_presumed: bool = False


def local_data(
    name: str, nodes: Mapping[str, Labels], volumes: Sequence[Document], pods: Sequence[PlacedPod]
) -> list[LocalData]:
    """Return the volumes and host paths that exist only on the node `name`.

    A hostPath volume without node affinity is taken to be where the pod that claims it runs.
    """
    own_pods = [pod for pod in pods if pod.node == name]
    found = []
    for volume in volumes:
        if volume.get("status", {}).get("phase", "") in UNUSED_PHASES:
            continue
        path = path_of(volume)
        data = LocalData(path and canonical(path), _describe_volume(volume), is_volume=True)
        if only_node_of(volume, nodes) == name:
            found.append(data)
        elif "hostPath" in volume["spec"] and not _terms_of(volume):
            found += [_used_by(pod, data) for pod in own_pods if _claim_of(volume) in pod.claims]
    for pod in own_pods:
        user = f"{pod.template_of or 'pod'} {pod.name}"
        found += [_used_by(pod, LocalData(path, f"host path {path} ({user})")) for path in pod.folders]
    return found


def _used_by(pod: PlacedPod, data: LocalData) -> LocalData:
    if pod.template_of:  # there is no pod that a drain could send elsewhere
        return data._replace(is_presumed=True)
    return data._replace(unpinned_pod="" if pod.is_pinned else pod.name)


def confirmed(data: Sequence[LocalData], findings: Mapping[str, Finding]) -> list[LocalData]:
    """Leave out what the VM's disk shows not to be local workload data. A path without a finding stays."""
    return [
        one
        for one in data
        if (one.is_volume and not one.is_presumed) or may_hold_data(findings.get(one.path), is_presumed=one.is_presumed)
    ]


def may_hold_data(finding: Finding | None, *, is_presumed: bool) -> bool:
    """Tell whether a host path counts as local data. A missing one does while a real pod can write to it."""
    if finding is Finding.MISSING:
        return not is_presumed
    return finding is None or finding.is_local_data


def assess(data: Sequence[LocalData], kept: Sequence[str], *, may_move: bool, is_drained: bool) -> DeletionRisks:
    """Work out what is lost if only the directories `kept` survive, and those that can move if they `may_move`.

    If the node `is_drained` first, the directory of an unpinned pod does not move: the pod would leave without it.
    """
    at_risk = [one for one in data if not is_below(one.path, kept)]
    unpinned = [one for one in at_risk if one.unpinned_pod and is_drained]
    movable = {
        one.path
        for one in at_risk
        if kept and one.path and can_move(one.path) and not any(is_below(it.path, [one.path]) for it in unpinned)
    }
    lost = [one for one in at_risk if one in unpinned or not (may_move and one.path in movable)]
    return DeletionRisks(
        data=tuple(dict.fromkeys(one.description for one in lost)),
        movable=tuple(sorted(movable)),
        unpinned_pods=tuple(sorted({one.unpinned_pod for one in unpinned if kept})),
    )


def path_of(volume: Document) -> str:
    """Where it lies on its Node; empty if a driver knows that alone."""
    spec = volume["spec"]
    return str((spec.get("local") or spec.get("hostPath") or {}).get("path", ""))


def _claim_of(volume: Document) -> str:
    claim = volume["spec"].get("claimRef")
    return f"{claim['namespace']}/{claim['name']}" if claim else ""


def _describe_volume(volume: Document) -> str:
    name = volume["metadata"]["name"]
    claim = _claim_of(volume)
    kind = volume["spec"].get("storageClassName") or "no storage class"
    return f"{claim} (volume {name}, {kind})" if claim else f"volume {name} ({kind})"


# --- reading from the cluster -----------------------------------------------------------------------------------------


class Survival(NamedTuple):
    """What happens to a VM's data; the default is that the VM is deleted. The fields are the arguments of `assess`."""

    kept: Sequence[str] = ()
    may_move: bool = False
    is_drained: bool = True


DELETION = Survival()


def read_deletion_risks(
    servers: Servers, vm: VmFacts, k3s: K3sFacts, survival: Survival = DELETION, inspect: Inspect | None = None
) -> DeletionRisks:
    """Return what the cluster would lose with the VM: nothing if no server answers or the VM never was a member.

    `inspect` is called only if there seems to be data to lose or to move.
    """
    name = vm.config.name.lower()
    uuid = vm.config.uuid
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
    risks = _data(servers, names, k3s.nodes, survival, inspect)
    return risks._replace(nodeless_members=_nodeless_members(servers, k3s.nodes) if is_server and has_etcd else ())


def _data(
    servers: Servers, names: Sequence[str], nodes: Sequence[K3sNode], survival: Survival, inspect: Inspect | None
) -> DeletionRisks:
    # Of a node that has been deleted, only the host name is known.
    labels = {name: {HOST_NAME_LABEL: name} for name in names} | {node.name: node.labels for node in nodes}

    def read(server: K3sServer) -> tuple[list[LocalData], set[str]]:
        volumes = server.objects("pv")
        selectors = (f"spec.nodeName={name}" for name in ("", *names))  # the empty name selects Pending pods
        pods = [pod for one in selectors for pod in server.objects("pods", "-A", "--field-selector", one)]
        workloads = server.objects(WORKLOAD_KINDS, "-A")
        with understanding(f"{names[0] if names else 'the VM'}: what is bound to it"):
            placed = [pod for pod in placed_pods(labels, pods, volumes, workloads) if pod.node in names]
            data = [one for name in names for one in local_data(name, labels, volumes, placed)]
        return data, {path for pod in placed for path in pod.mounted}

    def assessed(data: Sequence[LocalData]) -> DeletionRisks:
        return assess(data, survival.kept, may_move=survival.may_move, is_drained=survival.is_drained)

    try:
        data, mounted = servers.ask(read)
    except HomelabError:
        return DeletionRisks(data=None)
    doubtful = {one.path for one in data if one.is_presumed or not one.is_volume}
    unconfirmed = assessed(data)
    if inspect and doubtful and (unconfirmed.data or unconfirmed.movable):
        data = confirmed(data, inspect(doubtful))
    return assessed(data)._replace(mounted=tuple(sorted(mounted | {one.path for one in data if one.path})))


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
