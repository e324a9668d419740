"""Apps that a user creates through the API. A Deployment gets pods, and a Service gets addresses from ServiceLB.

No container runs, so nothing answers at these addresses.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from pvelab.kubernetes import kube_local_path, kube_nodes, kube_pods, kube_protobuf, kube_scheduler
from pvelab.kubernetes.kube_objects import Document, Kind, KubeError, value_at

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster

CREATED = ("deployments", "services")
TRAEFIK_PORTS = frozenset({80, 443})
"""Held on every node by the pods of Traefik's own Service."""
PULL_S = 10.0
"""How long a node takes to fetch an image and start its container."""
BALANCE_S = 20.0
"""How long a Service has no addresses: ServiceLB starts pods for it, which can take longer than the app's."""
_PERIOD_S = 1.0
_FIRST_NODE_PORT = 30000


def create(cluster: Cluster, kind: Kind, namespace: str, content_type: str, body: bytes) -> Document:
    """Store an object of a kind in CREATED, and run its controller until it is deleted. Raises KubeError."""
    cluster.store.get("namespaces", namespace)
    is_deployment = kind.plural == "deployments"
    try:
        is_protobuf = is_deployment and content_type == kube_protobuf.CONTENT_TYPE
        sent = kube_protobuf.deployment_in(body) if is_protobuf else json.loads(body)
        metadata = {"name": sent["metadata"]["name"], "namespace": namespace, "labels": sent["metadata"].get("labels")}
        filled = _new_deployment(metadata, sent["spec"]) if is_deployment else _new_service(cluster, sent["spec"])
    except (ValueError, KeyError, TypeError) as problem:
        raise KubeError(400, "BadRequest", f"{kind.name} cannot be handled: {problem}") from problem
    made = cluster.store.create(
        kind.key, {"apiVersion": kind.version, "kind": kind.name, "metadata": metadata} | filled
    )
    _Controller(cluster, kind, made, _run_pods if is_deployment else _balance)
    return made


def _new_deployment(metadata: Document, spec: Document) -> Document:
    spec = {"replicas": 1, **spec, "template": spec["template"]}
    return {"metadata": metadata | {"generation": 1}, "spec": spec, "status": {}}


def _new_service(cluster: Cluster, spec: Document) -> Document:
    number, kind = cluster.store.version, spec.get("type", "ClusterIP")
    ports = [{"protocol": "TCP", **port, "port": int(port["port"])} for port in spec["ports"]]
    for at, port in enumerate(ports if kind != "ClusterIP" else ()):
        port.setdefault("nodePort", _FIRST_NODE_PORT + (number + at) % 2768)
    address = f"10.43.{number // 250 % 250 + 1}.{number % 250 + 1}"
    return {"spec": spec | {"type": kind, "ports": ports, "clusterIP": address}, "status": {"loadBalancer": {}}}


class _Controller:
    """Sets an object's status a moment after any change in the cluster; when the object goes, so do its pods."""

    def __init__(
        self, cluster: Cluster, kind: Kind, made: Document, status_of: Callable[[Cluster, Document], Document]
    ) -> None:
        self._cluster, self._kind, self._metadata, self._status_of = cluster, kind, made["metadata"], status_of
        self._is_due = True
        cluster.store.listeners.append(self._note)
        cluster.timer.after(PULL_S if kind.plural == "deployments" else BALANCE_S, self._work)

    def _note(self, _event: str, _plural: str, _document: Document) -> None:
        if not self._is_due:
            self._is_due = True
            self._cluster.timer.after(_PERIOD_S, self._work)

    def _work(self) -> None:
        self._is_due = False
        store, name, namespace = self._cluster.store, self._metadata["name"], self._metadata["namespace"]
        found = store.find(self._kind.key, name, namespace)
        if found and found["metadata"]["uid"] == self._metadata["uid"]:
            status = self._status_of(self._cluster, found)
            store.change(self._kind.key, name, lambda held: held.update(status=status), namespace)
            return
        store.listeners.remove(self._note)
        for pod in _pods_of(self._cluster, self._metadata):
            kube_pods.terminate(self._cluster, pod)


def _pods_of(cluster: Cluster, owner: Document) -> list[Document]:
    """Those that are not being deleted; `owner` is the metadata of a Deployment."""
    return [
        pod
        for pod in cluster.store.list("pods", owner["namespace"])
        if "deletionTimestamp" not in pod["metadata"]
        and any(one["uid"] == owner["uid"] for one in pod["metadata"].get("ownerReferences", ()))
    ]


def _run_pods(cluster: Cluster, deployment: Document) -> Document:
    """Start the pods that are missing, which the scheduler places; returns the Deployment's status."""
    metadata, template = deployment["metadata"], deployment["spec"]["template"]
    for _ in range(len(_pods_of(cluster, metadata)), deployment["spec"]["replicas"]):
        name = f"{metadata['name']}-{secrets.token_hex(5)}-{secrets.token_hex(2)}"
        pod = kube_pods.new_pod(name, metadata["namespace"], "ReplicaSet", metadata["name"])
        pod["metadata"]["ownerReferences"][0]["uid"] = metadata["uid"]
        pod["metadata"]["labels"] = value_at(template, "metadata.labels") or {}
        pod["spec"] = dict(template["spec"])
        if not pod["spec"].get("nodeName") and (node := kube_scheduler.choose_node(cluster.store, pod)):
            with suppress(KeyError, KubeError, OSError):  # a claim is missing, or the node cannot make its directory
                kube_local_path.provision(cluster, pod, node["metadata"]["name"])
            if not kube_scheduler.volumes_of(cluster.store, pod):  # otherwise it waits until a kubelet has mounted them
                kube_pods.run_on(pod, node, cluster.timer.now())
        cluster.store.create("pods", pod)
    status: Document = kube_pods.counted(cluster, "deployments", [{"metadata": metadata}])[0]["status"]
    available = {"availableReplicas": status["readyReplicas"]} if "readyReplicas" in status else {}
    return {"observedGeneration": metadata["generation"], **status, **available}


def _balance(cluster: Cluster, service: Document) -> Document:
    """The status of a Service: ServiceLB has it answer at every node, unless one of its ports is taken there.

    Source: k3s, pkg/cloudprovider/servicelb.go.
    """
    taken = set(TRAEFIK_PORTS)
    for other in cluster.store.list("services"):
        if other["metadata"]["uid"] != service["metadata"]["uid"] and value_at(other, "status.loadBalancer.ingress"):
            taken |= _ports(other)
    is_served = service["spec"]["type"] == "LoadBalancer" and "disable-service-lb" not in cluster.critical
    if not is_served or _ports(service) & taken:
        return {"loadBalancer": {}}
    addresses = sorted(node["status"]["addresses"][0]["address"] for node in _ready_nodes(cluster))
    return {"loadBalancer": {"ingress": [{"ip": address} for address in addresses]}}


def _ports(service: Document) -> set[int]:
    return {port["port"] for port in service["spec"]["ports"]}


def _ready_nodes(cluster: Cluster) -> list[Document]:
    return [node for node in cluster.store.list("nodes") if kube_nodes.is_ready(node)]
