"""Pods: those that k3s runs itself, and how any of them ends."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from pvelab.guest import kube_nodes
from pvelab.guest.kube_objects import Document, KubeError, value_at
from pvelab.guest.timestamps import timestamp

if TYPE_CHECKING:
    from pvelab.guest.k3s_cluster import Cluster
    from pvelab.guest.kube_nodes import Kubelet

SYSTEM = "kube-system"
DEPLOYED = ("coredns", "local-path-provisioner", "metrics-server", "traefik")
"""One pod of each, on whichever node takes pods."""
EVERYWHERE = "svclb-traefik"
"""A DaemonSet with a pod on each node."""
_WITH_SCRATCH = ("metrics-server", "traefik")
_PERIOD_S = 1.0
_GRACE_S = 30
_ORPHAN_S = 40.0
"""How long a pod outlives its Node."""
MOUNT_AGAIN_S = 122.0
"""The longest that a kubelet waits before it tries a volume again."""
_CREATING = ("ContainerCreating", "")
_DISTURBED = "Cannot evict pod as it would violate the pod's disruption budget."


def new_pod(name: str, namespace: str, owner_kind: str, owner: str) -> Document:
    """A pod with one container that no node runs yet; without an owner nobody would start it again."""
    metadata: Document = {"name": name, "namespace": namespace, "labels": {"app": owner or name}}
    if owner_kind:
        reference = {"apiVersion": "apps/v1", "kind": owner_kind, "name": owner, "uid": f"uid-of-{owner}"}
        metadata["ownerReferences"] = [reference | {"controller": True, "blockOwnerDeletion": True}]
    spec = {"containers": [{"name": "main", "image": f"docker.io/library/{owner or name}"}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}


def run_on(pod: Document, node: Document, now: float, trouble: tuple[str, str] | None = None) -> None:
    """Give a pod to a node, whose kubelet starts its container; trouble: reason and message why it cannot."""
    started = {"running": {"startedAt": timestamp(now)}}
    waiting = {"waiting": dict(zip(("reason", "message"), trouble, strict=True))} if trouble else None
    container = pod["spec"]["containers"][0] | {"ready": not trouble, "restartCount": 0, "state": waiting or started}
    pod["spec"]["nodeName"] = node["metadata"]["name"]
    pod["status"] = {
        "phase": "Pending" if trouble else "Running",
        "hostIP": node["status"]["addresses"][0]["address"],
        "conditions": [{"type": "Ready", "status": str(not trouble)}],
        "containerStatuses": [container],
    }


def terminate(cluster: Cluster, pod: Document, grace_s: int = _GRACE_S) -> None:
    """Delete a pod: at once without grace or a node, else when the node's kubelet has ended its containers."""
    metadata, is_placed = pod["metadata"], bool(pod["spec"].get("nodeName"))
    cluster.store.delete("pods", metadata["name"], metadata["namespace"], grace_s * is_placed)


def evict(cluster: Cluster, pod: Document) -> None:
    """Delete a pod unless a disruption budget forbids it. Raises KubeError (TooManyRequests)."""
    namespace = pod["metadata"]["namespace"]
    for budget in counted(cluster, "poddisruptionbudgets", cluster.store.list("poddisruptionbudgets", namespace)):
        if _covers(budget, pod) and budget["status"]["disruptionsAllowed"] <= 0:
            raise KubeError(429, "TooManyRequests", _DISTURBED)
    terminate(cluster, pod)


def counted(cluster: Cluster, plural: str, documents: list[Document]) -> list[Document]:
    """With the status that controllers keep by counting pods, where whoever made the object has given none."""
    count = _COUNTS.get(plural)
    if count is None or all("status" in one for one in documents):
        return documents
    ready = {node["metadata"]["name"] for node in cluster.store.list("nodes") if kube_nodes.is_ready(node)}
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


def _count_budget(budget: Document, pods: Sequence[tuple[Document, bool]]) -> Document:
    """Source: Kubernetes, pkg/controller/disruption/disruption.go."""
    covered, spec = [is_ready for pod, is_ready in pods if _covers(budget, pod)], budget["spec"]
    if "maxUnavailable" in spec:
        desired = max(len(covered) - _share(spec["maxUnavailable"], len(covered)), 0)
    else:
        desired = _share(spec["minAvailable"], len(covered))
    return {
        "currentHealthy": sum(covered),
        "desiredHealthy": desired,
        "disruptionsAllowed": max(sum(covered) - desired, 0) if covered else 0,
        "expectedPods": len(covered),
    }


def _share(value: int | str, total: int) -> int:
    """A number, or a percentage of the total."""
    return value if isinstance(value, int) else math.ceil(int(value.rstrip("%")) * total / 100)


def _covers(budget: Document, pod: Document) -> bool:
    wanted: dict[str, str] = budget["spec"]["selector"].get("matchLabels", {})
    is_near = bool(budget["metadata"]["namespace"] == pod["metadata"]["namespace"])
    return is_near and wanted.items() <= _labels(pod).items()


_COUNTS: Mapping[str, Callable[[Document, Sequence[tuple[Document, bool]]], Document]] = {
    "deployments": _count_deployment,
    "poddisruptionbudgets": _count_budget,
}


class PodController:
    """Starts and ends pods a moment after something has happened to a Node or pod."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._store = cluster, cluster.store
        self._is_due = False
        self._mounted: dict[str, tuple[Kubelet, bool]] = {}
        """By the UID of a pod: the kubelet that has last tried its volumes, and whether they could be had."""
        self._awaited: dict[str, str] = {}
        """By the UID of a pod: the Node that it waits for, since its volume is there."""
        self._store.listeners.append(self._note)
        cluster.kubelet_listeners.append(self._wake)
        metadata = {"name": EVERYWHERE, "namespace": SYSTEM}
        self._store.create("daemonsets", {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata})
        for name in DEPLOYED:
            document = {"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 1}}
            self._store.create("deployments", document | {"metadata": {"name": name, "namespace": SYSTEM}})

    def _note(self, event: str, plural: str, document: Document) -> None:
        if plural not in ("nodes", "pods"):
            return
        if event == "DELETED" and plural == "nodes":
            self._cluster.timer.after(_ORPHAN_S, lambda: self._collect(document["metadata"]["name"]))
        if event == "ADDED" and (running := self._cluster.kubelets.get(document["spec"].get("nodeName"))):
            self._mounted.setdefault(document["metadata"]["uid"], (running.kubelet, True))
        self._wake()

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._cluster.timer.after(_PERIOD_S, self._work)

    def _work(self) -> None:
        self._is_due = False
        nodes = {node["metadata"]["name"]: node for node in self._store.list("nodes")}
        pods = self._store.list("pods")
        for pod in pods:
            if "deletionTimestamp" in pod["metadata"] and pod["spec"].get("nodeName") in self._cluster.kubelets:
                self._end(pod)
        living = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        for pod in living:
            node = nodes.get(pod["spec"].get("nodeName") or self._awaited.get(pod["metadata"]["uid"]))
            if node and self._has_volumes(pod, node) and pod.get("status", {}).get("phase") == "Pending":
                self._try_again(pod, node)
        for name in sorted(nodes.keys() - {pod["spec"].get("nodeName") for pod in living if _owner(pod) == EVERYWHERE}):
            self._start(EVERYWHERE, "DaemonSet", nodes[name])
        free = [node for node in nodes.values() if kube_nodes.is_ready(node) and not node["spec"].get("taints")]
        for name in DEPLOYED if free else ():
            if not any(_owner(pod) == name for pod in living):
                self._start(name, "ReplicaSet", free[DEPLOYED.index(name) % len(free)])

    def _start(self, owner: str, kind: str, node: Document) -> None:
        pod = new_pod(f"{owner}-{secrets.token_hex(5)}-{secrets.token_hex(2)}", SYSTEM, kind, owner)
        if owner in _WITH_SCRATCH:
            pod["spec"]["volumes"] = [{"name": "tmp", "emptyDir": {}}]
        run_on(pod, node, self._cluster.timer.now(), self._trouble(node))
        self._store.create("pods", pod)

    def _has_volumes(self, pod: Document, node: Document) -> bool:
        """Each start of a kubelet mounts them; a pod that a story has made as running is taken at its word."""
        metadata, running = pod["metadata"], self._cluster.kubelets.get(node["metadata"]["name"])
        paths = self._host_paths(pod)
        if not paths or running is None:
            return not paths
        kubelet, is_there = self._mounted.get(metadata["uid"], (None, False))
        return is_there if kubelet is running.kubelet else self._mount(pod, node, running.kubelet)

    def _mount(self, pod: Document, node: Document, kubelet: Kubelet) -> bool:
        metadata, now = pod["metadata"], self._cluster.timer.now()
        is_there = all(map(kubelet.mount, self._host_paths(pod)))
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
        return is_there

    def _host_paths(self, pod: Document) -> list[str]:
        """The folders of its node behind the claims of a pod, and its own host paths of the type DirectoryOrCreate."""
        volumes = pod["spec"].get("volumes", [])
        claims = [value_at(one, "persistentVolumeClaim.claimName") for one in volumes]
        return [one["hostPath"]["path"] for one in volumes if value_at(one, "hostPath.type") == "DirectoryOrCreate"] + [
            path
            for volume in (self._store.list("persistentvolumes") if any(claims) else ())
            if value_at(volume, "spec.claimRef.namespace") == pod["metadata"]["namespace"]
            and value_at(volume, "spec.claimRef.name") in claims
            and (path := value_at(volume, "spec.hostPath.path"))
        ]

    def _try_again(self, pod: Document, node: Document) -> None:
        if not self._trouble(node):
            metadata, now = pod["metadata"], self._cluster.timer.now()
            self._store.change("pods", metadata["name"], lambda held: run_on(held, node, now), metadata["namespace"])

    def _trouble(self, node: Document) -> tuple[str, str] | None:
        running = self._cluster.kubelets.get(node["metadata"]["name"])
        return running.kubelet.container_trouble if running else None

    def _end(self, pod: Document) -> None:
        """The kubelet has ended the containers; a finalizer may still keep the pod."""
        metadata = pod["metadata"]
        if not metadata.get("finalizers"):
            self._store.delete("pods", metadata["name"], metadata["namespace"])

    def _collect(self, node: str) -> None:
        """Nobody ends the pods of a Node that is no more. One with a volume there is made anew, and waits for it."""
        if self._store.find("nodes", node) is None:
            for pod in self._store.list("pods", selector=f"spec.nodeName={node}"):
                self._end(pod)
                metadata = pod["metadata"]
                if self._host_paths(pod) and not (metadata.get("finalizers") or "deletionTimestamp" in metadata):
                    del pod["spec"]["nodeName"]
                    made = self._store.create("pods", pod | {"status": {"phase": "Pending"}})
                    self._awaited[made["metadata"]["uid"]] = node


def _labels(pod: Document) -> dict[str, str]:
    return pod["metadata"].get("labels") or {}


def _owner(pod: Document) -> str:
    owners = pod["metadata"].get("ownerReferences", [])
    return str(owners[0]["name"]) if owners else ""
