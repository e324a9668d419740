"""Pods for scenarios in which a k3s node is drained."""

from __future__ import annotations

from typing import Any

Document = dict[str, Any]
AGENT = "k3s-vm-pve3"


def a_pod(name: str, node: str = AGENT, **spec: Any) -> Document:
    """A pod without controller that runs on a Node."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [{"name": name, "image": "busybox"}], **spec},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }


def a_replica(name: str) -> Document:
    """A pod that a ReplicaSet would start elsewhere."""
    document = a_pod(name)
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": f"{name}-set", "uid": "1", "controller": True}
    document["metadata"]["ownerReferences"] = [owner]
    return document
