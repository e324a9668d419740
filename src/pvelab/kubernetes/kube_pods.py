"""The life cycle of pods: k3s' own pods, evictions, disruption budgets, and the replacements that controllers create.

Tests often create a pod whose controller exists only in its ownerReferences. Such a pod is replaced when it is evicted
or its node is lost. Deleting it stands for deleting its workload, so it is not replaced then, unless that
reference has the UID LIVE_OWNER.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.kubernetes import kube_containers, kube_flannel, kube_helm, kube_nodes, kube_scheduler
from pvelab.kubernetes.kube_objects import Document, KubeError, value_at

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster
    from pvelab.kubernetes.kube_nodes import Kubelet

SYSTEM = "kube-system"
DEPLOYED = ("coredns", "local-path-provisioner", "metrics-server", "traefik")
"""The Deployments. Each has one pod unless it is scaled."""
EVERYWHERE = "svclb-traefik"
"""A DaemonSet with a pod on each node whose taints it tolerates."""
LIVE_OWNER = "uid-of-a-live-controller"
_SERVICELB_TOLERATIONS = [
    {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists", "effect": "NoSchedule"},
    {"key": "CriticalAddonsOnly", "operator": "Exists"},
]
"""Source: k3s, pkg/cloudprovider/servicelb.go."""
_LABELS = {
    "coredns": {"k8s-app": "kube-dns"},
    "traefik": {"app.kubernetes.io/name": "traefik"},
    EVERYWHERE: {"svccontroller.k3s.cattle.io/svcname": "traefik"},
}
_COREDNS_SPREAD = [
    {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"},
    {"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "ScheduleAnyway"},
]
_WITH_SCRATCH = ("metrics-server", "traefik")
_PERIOD_S = 1.0
_GRACE_S = 30
_ORPHAN_S = 40.0
"""How long a pod outlives its Node."""
MOUNT_AGAIN_S = 122.0
"""The longest that a kubelet waits before it tries a volume again."""
_TOLERATION_S = 300
"""How long a pod stays on a node that is not Ready, unless it has a toleration of its own."""
_CREATING = ("ContainerCreating", "")
_DISTURBED = "Cannot evict pod as it would violate the pod's disruption budget."
_TWO_BUDGETS = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
_EVICTED = "DisruptionTarget"
"""The condition that marks an evicted pod."""


def packaged_workload(name: str) -> Document:
    """Return the DaemonSet or Deployment of a component that k3s installs."""
    metadata = {"name": name, "namespace": SYSTEM}
    if name == EVERYWHERE:
        return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata}
    spec: Document = {"replicas": 1}
    if name == "coredns":
        metadata = kube_helm.packaged_metadata(name)
        spec["template"] = {"spec": {"topologySpreadConstraints": _COREDNS_SPREAD}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec, "metadata": metadata}


def new_pod(name: str, namespace: str, kind: str, owner: str) -> Document:
    """Build an unscheduled pod with one container. Without an owner, it is never recreated."""
    metadata: Document = {"name": name, "namespace": namespace, "labels": {"app": owner or name}}
    if kind:
        reference = {"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": f"uid-of-{owner}"}
        metadata["ownerReferences"] = [reference | {"controller": True, "blockOwnerDeletion": True}]
    spec = {"containers": [{"name": "main", "image": f"docker.io/library/{owner or name}"}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}


def run_on(pod: Document, node: Document, now: float, trouble: tuple[str, str] | None = None) -> None:
    """Assign a pod to a node and start its container. `trouble` has the reason and message of a failed start."""
    started = {"running": {"startedAt": timestamp(now)}}
    waiting = {"waiting": dict(zip(("reason", "message"), trouble, strict=True))} if trouble else None
    if trouble and trouble[0] == _CREATING[0]:
        waiting = {"waiting": {"reason": trouble[0]}}  # only an event has the message
    container = pod["spec"]["containers"][0] | {"ready": not trouble, "restartCount": 0, "state": waiting or started}
    pod["spec"]["nodeName"] = node["metadata"]["name"]
    pod["status"] = {
        "phase": "Pending" if trouble else "Running",
        "hostIP": node["status"]["addresses"][0]["address"],
        "conditions": [{"type": "Ready", "status": str(not trouble)}],
        "containerStatuses": [container],
    }


def terminate(cluster: Cluster, pod: Document) -> None:
    """Delete a pod once its kubelet has stopped it, or at once if it has no node or no grace period."""
    metadata, is_placed = pod["metadata"], bool(pod["spec"].get("nodeName"))
    grace_s = pod["spec"].get("terminationGracePeriodSeconds", _GRACE_S)
    cluster.store.delete("pods", metadata["name"], metadata["namespace"], grace_s * is_placed)


def evict(cluster: Cluster, pod: Document) -> None:
    """Delete a pod unless a disruption budget forbids it. Raises KubeError (429, or 500 for several budgets).

    Source: Kubernetes, pkg/registry/core/pod/storage/eviction.go.
    """
    if not (is_finished(pod) or value_at(pod, "status.phase") == "Pending" or _is_terminating(pod)):
        _check_budgets(cluster, pod)
    _disrupt(cluster, pod, "EvictionByEvictionAPI")


def _check_budgets(cluster: Cluster, pod: Document) -> None:
    budgets = cluster.store.list("poddisruptionbudgets", pod["metadata"]["namespace"])
    budgets = counted(cluster, "poddisruptionbudgets", [one for one in budgets if _covers(one, pod)])
    if len(budgets) > 1:
        raise KubeError(500, "", _TWO_BUDGETS)
    for budget in budgets:
        status = budget["status"]
        is_met = status.get("currentHealthy", 0) >= status.get("desiredHealthy", 0) > 0
        lets_unready_go = is_met or budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow"
        if lets_unready_go and not _is_ready(pod, _ready_node_names(cluster)):
            return
        if status["disruptionsAllowed"] <= 0:
            raise KubeError(429, "TooManyRequests", _DISTURBED)


def _disrupt(cluster: Cluster, pod: Document, reason: str) -> None:
    """Mark a pod as evicted, so that its controller replaces it, and delete it."""
    if _is_terminating(pod):
        return

    def mark(held: Document) -> None:
        conditions = held.setdefault("status", {}).setdefault("conditions", [])
        conditions.append({"type": _EVICTED, "status": "True", "reason": reason})

    cluster.store.change("pods", pod["metadata"]["name"], mark, pod["metadata"]["namespace"])
    terminate(cluster, pod)


def is_finished(pod: Document) -> bool:
    """Check whether the pod's containers have ended for good."""
    return value_at(pod, "status.phase") in ("Succeeded", "Failed")


def is_static(pod: Document) -> bool:
    """Check whether the pod mirrors a manifest on its node. A drain evicts any other pod that a Node owns."""
    return "kubernetes.io/config.mirror" in (pod["metadata"].get("annotations") or {})


def _is_terminating(pod: Document) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def _ready_node_names(cluster: Cluster) -> set[str]:
    return {node["metadata"]["name"] for node in cluster.store.list("nodes") if kube_nodes.is_ready(node)}


def counted(cluster: Cluster, plural: str, documents: list[Document]) -> list[Document]:
    """Return the object with the pod counts that its controller maintains, unless it was created with a status."""
    count = _COUNTS.get(plural)
    if count is None or all("status" in one for one in documents):
        return documents
    ready = _ready_node_names(cluster)
    pods = [(pod, _is_ready(pod, ready)) for pod in cluster.store.list("pods")]
    return [{"status": count(one, pods), **one} for one in documents]


def _is_ready(pod: Document, ready_nodes: Collection[str]) -> bool:
    conditions = pod.get("status", {}).get("conditions", [])
    is_up = any((one["type"], one["status"]) == ("Ready", "True") for one in conditions)
    return is_up and value_at(pod, "spec.nodeName") in ready_nodes and "deletionTimestamp" not in pod["metadata"]


def _count_deployment(deployment: Document, pods: Sequence[tuple[Document, bool]]) -> Document:
    """A number that is 0 is left out, as by Kubernetes."""
    name, place = deployment["metadata"]["name"], deployment["metadata"]["namespace"]
    own = [is_ready for pod, is_ready in pods if (_owner(pod), pod["metadata"]["namespace"]) == (name, place)]
    numbers = {"replicas": len(own), "updatedReplicas": len(own), "readyReplicas": sum(own)}
    return {field: number for field, number in numbers.items() if number}


def _count_stateful_set(stateful_set: Document, pods: Sequence[tuple[Document, bool]]) -> Document:
    """Count as for a Deployment, except that `replicas` and `availableReplicas` are present even if they are 0."""
    numbers = _count_deployment(stateful_set, pods)
    return {"replicas": 0, "availableReplicas": numbers.get("readyReplicas", 0)} | numbers


def _count_budget(budget: Document, pods: Sequence[tuple[Document, bool]]) -> Document:
    """Source: Kubernetes, pkg/controller/disruption/disruption.go.

    An integer minAvailable counts every selected pod, even a finished one. Other limits use the controllers' scale.
    """
    spec = budget["spec"]
    covered = [pod for pod, _ in pods if _covers(budget, pod)]
    healthy = sum(is_ready for pod, is_ready in pods if _covers(budget, pod))
    expected = len(covered) if isinstance(spec.get("minAvailable"), int) else sum(map(_counts_as_replica, covered))
    if "maxUnavailable" in spec:
        desired = max(expected - _share(spec["maxUnavailable"], expected), 0)
    else:
        desired = _share(spec["minAvailable"], expected)
    return {
        "currentHealthy": healthy,
        "desiredHealthy": desired,
        "disruptionsAllowed": max(healthy - desired, 0) if expected else 0,
        "expectedPods": expected,
    }


def _counts_as_replica(pod: Document) -> bool:
    return not is_finished(pod) and (not _is_terminating(pod) or owner_kind(pod) == "StatefulSet")


def _share(value: int | str, total: int) -> int:
    """A number, or a percentage of the total."""
    return value if isinstance(value, int) else math.ceil(int(value.rstrip("%")) * total / 100)


def _covers(budget: Document, pod: Document) -> bool:
    wanted: dict[str, str] = budget["spec"]["selector"].get("matchLabels", {})
    is_near = bool(budget["metadata"]["namespace"] == pod["metadata"]["namespace"])
    expressions = budget["spec"]["selector"].get("matchExpressions", [])
    labels = _labels(pod)
    return (
        is_near and wanted.items() <= labels.items() and all(kube_scheduler.meets(one, labels) for one in expressions)
    )


_COUNTS: Mapping[str, Callable[[Document, Sequence[tuple[Document, bool]]], Document]] = {
    "deployments": _count_deployment,
    "poddisruptionbudgets": _count_budget,
    "statefulsets": _count_stateful_set,
}


class PodController:
    """Starts and ends pods a moment after something has happened to a Node or pod."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._store = cluster, cluster.store
        self._is_due = False
        self._mounted: dict[str, tuple[Kubelet, bool]] = {}
        """By pod UID: the kubelet that last tried to mount its volumes, and whether that succeeded."""
        self._replaced: set[str] = set()
        """The UIDs of the pods that already have a replacement."""
        self._countdowns: dict[str, object] = {}
        """By the UID of a pod on a node that is not Ready: identifies the timer that will evict it."""
        self._kubelets_seen: dict[str, Kubelet] = {}
        self._store.listeners.append(self._note)
        cluster.kubelet_listeners.append(self._wake)
        self._store.create("daemonsets", packaged_workload(EVERYWHERE))
        for name in DEPLOYED:
            self._store.create("deployments", packaged_workload(name))

    def _note(self, event: str, plural: str, document: Document) -> None:
        if plural == "helmchartconfigs":
            self._cluster.timer.after(kube_helm.JOB_S, lambda: kube_helm.upgrade_traefik(self._store))
        if (event, plural) == ("MODIFIED", "deployments") and document["metadata"]["name"] in DEPLOYED:
            self._wake()
        if plural not in ("nodes", "pods"):
            return
        if event == "DELETED" and plural == "nodes":
            self._cluster.timer.after(_ORPHAN_S, lambda: self._collect(document["metadata"]["name"]))
        if event == "ADDED" and (running := self._cluster.kubelets.get(document["spec"].get("nodeName"))):
            self._mounted.setdefault(document["metadata"]["uid"], (running.kubelet, True))
        if plural == "pods":
            self._publish_containers(document["spec"].get("nodeName", ""))
            if _is_due_for_replacement(document, is_gone=event == "DELETED"):
                self._replace(document)
        self._wake()

    def _publish_containers(self, node_name: str) -> None:
        running = self._cluster.kubelets.get(node_name)
        if running and running.kubelet.files is not None:
            kube_containers.write_specs(running.kubelet.files, kube_containers.specs_on(self._store, node_name))

    def _replace(self, pod: Document) -> None:
        """Create the Pending pod that the controller of `pod` would create."""
        metadata = pod["metadata"]
        workload = self._workload_of(pod)
        is_ours = metadata["namespace"] == SYSTEM and _owner(pod) in (*DEPLOYED, EVERYWHERE)
        is_app = bool(workload) and metadata["ownerReferences"][0].get("uid") == workload["metadata"]["uid"]
        has_own_controller = is_ours or (is_app and owner_kind(pod) == "ReplicaSet")  # see _work and kube_apps
        if has_own_controller or metadata["uid"] in self._replaced:
            return
        self._replaced.add(metadata["uid"])
        spec = {key: value for key, value in pod["spec"].items() if key != "nodeName"}
        if node_name := value_at(workload, "spec.template.spec.nodeName"):
            spec["nodeName"] = node_name
        copied = {key: metadata[key] for key in ("name", "namespace", "labels", "ownerReferences") if key in metadata}
        if owner_kind(pod) != "StatefulSet":
            copied["name"] = f"{_owner(pod)}-{secrets.token_hex(3)}"
        self._store.create("pods", pod | {"metadata": copied, "spec": spec, "status": {"phase": "Pending"}})

    def _workload_of(self, pod: Document) -> Document:
        """Return the pod's StatefulSet or Deployment, or an empty document if it does not exist as an object."""
        plural = "statefulsets" if owner_kind(pod) == "StatefulSet" else "deployments"
        names = (_owner(pod), _owner(pod).rpartition("-")[0])
        found = (self._store.find(plural, name, pod["metadata"]["namespace"]) for name in names)
        return next(filter(None, found), {})

    def _watch_node_of(self, pod: Document, node: Document) -> None:
        """Start the countdown to the pod's eviction if its node is not Ready, and cancel it otherwise."""
        metadata = pod["metadata"]
        uid = metadata["uid"]
        if kube_nodes.is_ready(node):
            self._countdowns.pop(uid, None)
            return
        delay_s = _toleration_s(pod, node)
        if uid in self._countdowns or delay_s is None:
            return
        countdown = object()
        self._countdowns[uid] = countdown

        def expire() -> None:
            if self._countdowns.get(uid) is not countdown:
                return
            del self._countdowns[uid]
            held = self._store.find("pods", metadata["name"], metadata["namespace"])
            ready = _ready_node_names(self._cluster)
            # Kubernetes evicts nothing while no node at all is Ready.
            is_evicting = self._cluster.is_available and ready and node["metadata"]["name"] not in ready
            if is_evicting and held and held["metadata"]["uid"] == uid:
                _disrupt(self._cluster, held, "DeletionByTaintManager")

        self._cluster.timer.after(delay_s, expire)

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._cluster.timer.after(_PERIOD_S, self._work)

    def _work(self) -> None:
        kube_flannel.annotate_nodes(self._cluster)  # while work is still due, so that its changes ask for none
        self._is_due = False
        nodes = {node["metadata"]["name"]: node for node in self._store.list("nodes")}
        pods = self._store.list("pods")
        for pod in pods:
            if "deletionTimestamp" in pod["metadata"] and pod["spec"].get("nodeName") in self._cluster.kubelets:
                self._end(pod)
        living = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        for pod in living:
            node = nodes.get(pod["spec"].get("nodeName"))
            is_pending = value_at(pod, "status.phase") == "Pending"
            if node and _is_expelled(pod, node):
                _disrupt(self._cluster, pod, "DeletionByTaintManager")
                continue
            if node:
                self._watch_node_of(pod, node)
            elif is_pending and _owner(pod) and not pod["spec"].get("nodeName"):
                node = self._schedule(pod)
            if node and self._has_volumes(pod, node) and (is_pending or self._has_lost_containers(pod)):
                self._try_again(pod, node)
        for name, running in self._cluster.kubelets.items():
            if self._kubelets_seen.get(name) is not running.kubelet:
                self._kubelets_seen[name] = running.kubelet
                self._publish_containers(name)
        for name in sorted(nodes.keys() - {pod["spec"].get("nodeName") for pod in living if _owner(pod) == EVERYWHERE}):
            if EVERYWHERE not in self._cluster.uninstalled and _admits_servicelb(nodes[name]):
                self._start(EVERYWHERE, "DaemonSet", nodes[name])
        for name in DEPLOYED:
            if name not in self._cluster.uninstalled:
                own = [pod for pod in living if (_owner(pod), pod["metadata"]["namespace"]) == (name, SYSTEM)]
                self._scale(name, own, nodes)

    def _scale(self, name: str, pods: Sequence[Document], nodes: Mapping[str, Document]) -> None:
        """Bring one of k3s' Deployments closer to its number of pods. A pod that fits on no node is not created."""
        spec = (self._store.find("deployments", name, SYSTEM) or packaged_workload(name))["spec"]
        for pod in pods[spec["replicas"] :]:
            terminate(self._cluster, pod)
        if len(pods) < spec["replicas"]:
            free = [node for node in nodes.values() if kube_nodes.is_ready(node) and not node["spec"].get("taints")]
            constraints = value_at(spec, "template.spec.topologySpreadConstraints") or []
            if best := kube_scheduler.spread(constraints, free, nodes, [pod["spec"].get("nodeName") for pod in pods]):
                self._start(name, "ReplicaSet", best[DEPLOYED.index(name) % len(best)])

    def _schedule(self, pod: Document) -> Document | None:
        """Return the node for a pod, or mark the pod as unschedulable."""
        node = kube_scheduler.choose_node(self._store, pod)
        if node is None and not pod["status"].get("conditions"):
            since = timestamp(self._cluster.timer.now())
            mark = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "lastTransitionTime": since}
            name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
            self._store.change("pods", name, lambda held: held["status"].update(conditions=[mark]), namespace)
        return node

    def _has_lost_containers(self, pod: Document) -> bool:
        """Check whether the pod's machine has just booted and cannot start it again. Pods survive a restart of k3s."""
        name = pod["spec"]["nodeName"]
        before, running = self._kubelets_seen.get(name), self._cluster.kubelets.get(name)
        if not (before and running) or is_finished(pod):
            return False
        return before.boot_id != running.kubelet.boot_id and running.kubelet.container_trouble is not None

    def _start(self, owner: str, kind: str, node: Document) -> None:
        pod = new_pod(f"{owner}-{secrets.token_hex(5)}-{secrets.token_hex(2)}", SYSTEM, kind, owner)
        pod["metadata"]["labels"] |= _LABELS.get(owner, {})
        if owner == EVERYWHERE:
            pod["spec"]["tolerations"] = list(_SERVICELB_TOLERATIONS)
            ports = [{"containerPort": port, "hostPort": port, "protocol": "TCP"} for port in (80, 443)]
            pod["spec"]["containers"][0]["ports"] = ports
        if owner in _WITH_SCRATCH:
            pod["spec"]["volumes"] = [{"name": "tmp", "emptyDir": {}}]
        run_on(pod, node, self._cluster.timer.now(), self._trouble(node))
        self._store.create("pods", pod)

    def _has_volumes(self, pod: Document, node: Document) -> bool:
        """Check the volumes, which every start of a kubelet mounts. A pod that a test created as running passes."""
        metadata, running = pod["metadata"], self._cluster.kubelets.get(node["metadata"]["name"])
        paths = self._host_paths(pod) + self._local_paths(pod)
        if not paths or running is None:
            return not paths
        kubelet, is_there = self._mounted.get(metadata["uid"], (None, False))
        return is_there if kubelet is running.kubelet else self._mount(pod, node, running.kubelet)

    def _mount(self, pod: Document, node: Document, kubelet: Kubelet) -> bool:
        metadata, now = pod["metadata"], self._cluster.timer.now()
        missing = [path for path in self._local_paths(pod) if kubelet.files and not kubelet.files.is_folder(path)]
        is_there = not missing and all(map(kubelet.mount, self._host_paths(pod)))
        self._mounted[metadata["uid"]] = kubelet, is_there

        def again() -> None:
            running = self._cluster.kubelets.get(kubelet.node_name)
            held = self._store.find("pods", metadata["name"], metadata["namespace"])
            if held and running and running.kubelet is kubelet and self._mount(held, node, kubelet):
                self._wake()

        if not is_there:
            name, namespace = metadata["name"], metadata["namespace"]
            self._store.change("pods", name, lambda held: run_on(held, node, now, _CREATING), namespace)
            self._cluster.timer.after(MOUNT_AGAIN_S, again)
        if missing:
            why = f'MountVolume.NewMounter initialization failed for volume : path "{missing[0]}" does not exist'
            self._report(_failure_event(pod, _CREATING, now) | {"reason": "FailedMount", "message": why})
        return is_there

    def _host_paths(self, pod: Document) -> list[str]:
        """List the node's directories behind a pod's claims, and the pod's host paths of type DirectoryOrCreate."""
        volumes = pod["spec"].get("volumes", [])
        own = [one["hostPath"]["path"] for one in volumes if value_at(one, "hostPath.type") == "DirectoryOrCreate"]
        claimed = [value_at(one, "spec.hostPath.path") for one in kube_scheduler.volumes_of(self._store, pod)]
        return [*own, *filter(None, claimed)]

    def _local_paths(self, pod: Document) -> list[str]:
        """List the directories of a pod's volumes of the kind `local`, which a kubelet never creates."""
        paths = (value_at(one, "spec.local.path") for one in kube_scheduler.volumes_of(self._store, pod))
        return list(filter(None, paths))

    def _report(self, event: Document) -> None:
        if not self._store.find("events", event["metadata"]["name"], event["metadata"]["namespace"]):
            self._store.create("events", event)

    def _try_again(self, pod: Document, node: Document) -> None:
        """Let the node's kubelet, if it runs, start a pod or report why it cannot."""
        if node["metadata"]["name"] not in self._cluster.kubelets:
            return
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        now, trouble = self._cluster.timer.now(), self._trouble(node)
        self._store.change("pods", name, lambda held: run_on(held, node, now, trouble), namespace)
        if trouble:
            self._report(_failure_event(pod, trouble, now))

    def _trouble(self, node: Document) -> tuple[str, str] | None:
        running = self._cluster.kubelets.get(node["metadata"]["name"])
        return running.kubelet.container_trouble if running else None

    def _end(self, pod: Document) -> None:
        """The kubelet has ended the containers; a finalizer may still keep the pod."""
        metadata = pod["metadata"]
        if not metadata.get("finalizers"):
            self._store.delete("pods", metadata["name"], metadata["namespace"])

    def _collect(self, node: str) -> None:
        """Delete the pods of a Node that no longer exists, as the pod garbage collector does."""
        if self._store.find("nodes", node) is None:
            for pod in self._store.list("pods", selector=f"spec.nodeName={node}"):
                _disrupt(self._cluster, pod, "DeletionByPodGC")
                self._end(pod)


def _failure_event(pod: Document, trouble: tuple[str, str], now: float) -> Document:
    """Build the event with which a kubelet reports that it cannot create a pod's sandbox or container."""
    involved = {key: pod["metadata"][key] for key in ("name", "namespace", "uid")}
    reason, message = trouble
    lacks_sandbox = reason == _CREATING[0]
    return {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "{name}.{uid}".format_map(involved), "namespace": involved["namespace"]},
        "involvedObject": {"kind": "Pod", **involved},
        "type": "Warning",
        "reason": "FailedCreatePodSandBox" if lacks_sandbox else "Failed",
        "message": f"Failed to create pod sandbox: {message}" if lacks_sandbox else f"Error: {message}",
        "lastTimestamp": timestamp(now),
    }


def _is_due_for_replacement(pod: Document, *, is_gone: bool) -> bool:
    """Check whether a leaving pod is replaced now. A StatefulSet reuses the name, so it waits until it is free."""
    conditions = value_at(pod, "status.conditions") or []
    is_evicted = any(one["type"] == _EVICTED for one in conditions)
    has_live_owner = any(one.get("uid") == LIVE_OWNER for one in pod["metadata"].get("ownerReferences", []))
    if is_finished(pod) or not (is_evicted or (has_live_owner and _is_terminating(pod))):
        return False
    if owner_kind(pod) == "StatefulSet":
        return is_gone
    return owner_kind(pod) in ("ReplicaSet", "Job") and (is_gone or _is_terminating(pod))


def _list_evicting_taints(node: Document) -> list[Document]:
    return [taint for taint in node["spec"].get("taints", []) if taint["effect"] == "NoExecute"]


def _admits_servicelb(node: Document) -> bool:
    """Check the node's taints. Kubernetes' own NoSchedule taints, such as that of a cordon, do not count."""
    for taint in node["spec"].get("taints", []):
        is_own = taint["key"].startswith("node.kubernetes.io/") and taint["effect"] == "NoSchedule"
        is_tolerated = any(kube_scheduler.tolerates(one, taint) for one in _SERVICELB_TOLERATIONS)
        if not (is_own or is_tolerated or taint["effect"] == "PreferNoSchedule"):
            return False
    return True


def _is_expelled(pod: Document, node: Document) -> bool:
    """Check whether the node has a NoExecute taint that the pod does not tolerate. A static pod keeps running."""
    tolerations = pod["spec"].get("tolerations", [])
    return owner_kind(pod) != "Node" and not all(
        any(kube_scheduler.tolerates(one, taint) for one in tolerations) for taint in _list_evicting_taints(node)
    )


def _toleration_s(pod: Document, node: Document) -> float | None:
    """Return how long the pod may stay on a node that is not Ready, or None if it may stay forever."""
    if owner_kind(pod) in ("DaemonSet", "Node"):
        return None
    is_silent = kube_nodes.condition(node, "Ready").get("status") == "Unknown"
    taint = {"key": kube_nodes.UNREACHABLE if is_silent else kube_nodes.NOT_READY, "effect": "NoExecute"}
    for toleration in pod["spec"].get("tolerations", []):
        if kube_scheduler.tolerates(toleration, taint):
            seconds: float | None = toleration.get("tolerationSeconds")
            return seconds
    return _TOLERATION_S


def owner_kind(pod: Document) -> str:
    """Return the kind of the pod's controller, or an empty string if it has none."""
    owners = pod["metadata"].get("ownerReferences", [])
    return str(owners[0]["kind"]) if owners else ""


def _labels(pod: Document) -> dict[str, str]:
    return pod["metadata"].get("labels") or {}


def _owner(pod: Document) -> str:
    owners = pod["metadata"].get("ownerReferences", [])
    return str(owners[0]["name"]) if owners else ""
