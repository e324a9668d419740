"""What `kubectl get` shows of objects: the API server fills the cells, and a client only lays them out."""

from __future__ import annotations

import calendar
import math
import time
from collections.abc import Callable, Mapping, Sequence

from pvelab.kubernetes.kube_nodes import condition
from pvelab.kubernetes.kube_objects import Document, value_at

Cells = dict[str, str | int]
_WIDE = frozenset({"Internal-IP", "External-IP", "OS-Image", "Kernel-Version", "Container-Runtime", "Node"})
_ROLE = "node-role.kubernetes.io/"
_MODES = {"ReadWriteOnce": "RWO", "ReadOnlyMany": "ROX", "ReadWriteMany": "RWX", "ReadWriteOncePod": "RWOP"}
_MINUTE, _HOUR, _DAY = 60, 3600, 86_400
_AGES = (
    (2 * _MINUTE, 1, "s", 0, ""),
    (10 * _MINUTE, _MINUTE, "m", 1, "s"),
    (3 * _HOUR, _MINUTE, "m", 0, ""),
    (8 * _HOUR, _HOUR, "h", _MINUTE, "m"),
    (2 * _DAY, _HOUR, "h", 0, ""),
    (8 * _DAY, _DAY, "d", _HOUR, "h"),
    (math.inf, _DAY, "d", 0, ""),
)
"""Up to so many seconds, an age has this unit, and the rest of it that one."""


def is_wide(plural: str, title: str) -> bool:
    """Is the column shown only with -o wide?"""
    return title in _WIDE and plural != "services"


def age(created: str, now: float) -> str:
    """How long ago a timestamp is, in the short form of Kubernetes."""
    seconds = max(0, int(now - calendar.timegm(time.strptime(created, "%Y-%m-%dT%H:%M:%SZ"))))
    _, unit, name, part, part_name = next(step for step in _AGES if seconds < step[0])
    rest = seconds % unit // part if part else 0
    return f"{seconds // unit}{name}" + (f"{rest}{part_name}" if rest else "")


def short_age(seconds: float) -> str:
    """A length of time in its largest unit alone."""
    units = ((_DAY, "d"), (_HOUR, "h"), (_MINUTE, "m"), (1, "s"))
    unit, name = next((one for one in units if seconds >= one[0]), units[-1])
    return f"{int(seconds // unit)}{name}"


def cells_of(plural: str, document: Document, now: float) -> Cells:
    """One object's cells by the title of their column, in their order."""
    return _COLUMNS.get(plural, _plain)(document, age(document["metadata"]["creationTimestamp"], now))


def table_document(plural: str, documents: Sequence[Document], now: float) -> Document:
    """A meta.k8s.io/v1 Table."""
    rows = [cells_of(plural, document, now) for document in documents]
    kind = {"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1"}
    return {
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {},
        "columnDefinitions": [
            {"name": title, "type": "string", "format": "", "description": "", "priority": int(is_wide(plural, title))}
            for title in (rows[0] if rows else ())
        ],
        "rows": [
            {"cells": list(row.values()), "object": kind | {"metadata": document["metadata"]}}
            for row, document in zip(rows, documents, strict=True)
        ],
    }


def _plain(document: Document, created: str) -> Cells:
    return {"Name": document["metadata"]["name"], "Age": created}


def _node(node: Document, created: str) -> Cells:
    ready, info = condition(node, "Ready").get("status"), node["status"]["nodeInfo"]
    roles = sorted(label.removeprefix(_ROLE) for label in node["metadata"]["labels"] if label.startswith(_ROLE))
    return {
        "Name": node["metadata"]["name"],
        "Status": ("Ready" if ready == "True" else "NotReady")
        + (",SchedulingDisabled" if node["spec"].get("unschedulable") else ""),
        "Roles": ",".join(roles) or "<none>",
        "Age": created,
        "Version": info["kubeletVersion"],
        "Internal-IP": node["status"]["addresses"][0]["address"],
        "External-IP": "<none>",
        "OS-Image": info["osImage"],
        "Kernel-Version": info["kernelVersion"],
        "Container-Runtime": info["containerRuntimeVersion"],
    }


def _pod(pod: Document, created: str) -> Cells:
    status: Document = pod.get("status", {})
    containers = status.get("containerStatuses", [])
    waiting = [one["state"]["waiting"]["reason"] for one in containers if "waiting" in one["state"]]
    is_ending = "deletionTimestamp" in pod["metadata"]
    return {
        "Name": pod["metadata"]["name"],
        "Ready": f"{sum(one['ready'] for one in containers)}/{len(pod['spec']['containers'])}",
        "Status": "Terminating" if is_ending else waiting[0] if waiting else status.get("phase", "Pending"),
        "Restarts": sum(one["restartCount"] for one in containers),
        "Age": created,
        "Node": pod["spec"].get("nodeName", "<none>"),
    }


def _volume(volume: Document, created: str) -> Cells:
    spec: Document = volume["spec"]
    claim = spec.get("claimRef")
    return {
        "Name": volume["metadata"]["name"],
        "Capacity": value_at(volume, "spec.capacity.storage") or "",
        "Access Modes": ",".join(_MODES[mode] for mode in spec.get("accessModes", [])),
        "Reclaim Policy": spec.get("persistentVolumeReclaimPolicy", "Retain"),
        "Status": value_at(volume, "status.phase") or "Pending",
        "Claim": f"{claim['namespace']}/{claim['name']}" if claim else "",
        "StorageClass": spec.get("storageClassName", ""),
        "Age": created,
    }


def _budget(budget: Document, created: str) -> Cells:
    limits = {"Min Available": "minAvailable", "Max Unavailable": "maxUnavailable"}
    cells = {title: budget["spec"].get(field, "N/A") for title, field in limits.items()}
    cells["Allowed Disruptions"] = value_at(budget, "status.disruptionsAllowed") or 0
    return {"Name": budget["metadata"]["name"]} | cells | {"Age": created}


def _deployment(deployment: Document, created: str) -> Cells:
    status, wanted = deployment["status"], value_at(deployment, "spec.replicas")
    ready, updated = status.get("readyReplicas", 0), status.get("updatedReplicas", 0)
    cells = {"Ready": f"{ready}/{1 if wanted is None else wanted}", "Up-to-date": updated, "Available": ready}
    return {"Name": deployment["metadata"]["name"]} | cells | {"Age": created}


def _service(service: Document, created: str) -> Cells:
    spec: Document = service["spec"]
    addresses = ",".join(one["ip"] for one in value_at(service, "status.loadBalancer.ingress") or ())
    ports = [":".join(str(one[key]) for key in ("port", "nodePort") if key in one) for one in spec["ports"]]
    return {
        "Name": service["metadata"]["name"],
        "Type": spec["type"],
        "Cluster-IP": spec["clusterIP"],
        "External-IP": addresses or ("<pending>" if spec["type"] == "LoadBalancer" else "<none>"),
        "Port(s)": ",".join(f"{port}/{one['protocol']}" for port, one in zip(ports, spec["ports"], strict=True)),
        "Age": created,
    }


def _namespace(namespace: Document, created: str) -> Cells:
    return {"Name": namespace["metadata"]["name"], "Status": namespace["status"]["phase"], "Age": created}


def _secret(secret: Document, created: str) -> Cells:
    return {"Name": secret["metadata"]["name"], "Type": secret["type"], "Data": len(secret["data"]), "Age": created}


_COLUMNS: Mapping[str, Callable[[Document, str], Cells]] = {
    "deployments": _deployment,
    "namespaces": _namespace,
    "nodes": _node,
    "persistentvolumes": _volume,
    "poddisruptionbudgets": _budget,
    "pods": _pod,
    "secrets": _secret,
    "services": _service,
}
