"""The part of the Kubernetes API that homelab reads, and that kubectl needs for nodes and a first app."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pvelab.kubernetes import kube_apps, kube_local_path, kube_nodes, kube_pods, kube_watch
from pvelab.kubernetes.kube_objects import DEFINITIONS, KINDS, Document, Kind, KubeError, value_at
from pvelab.kubernetes.kube_table import table_document

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster

_PATH = re.compile(
    r"/(?:api|apis/(?P<group>[\w.]+))/(?P<release>v1[a-z0-9]*)(?:/namespaces/(?P<namespace>[^/]+))?/(?P<plural>[a-z]+)"
    r"(?:/(?P<name>[^/]+)(?P<eviction>/eviction)?)?"
)
HEALTH = ("/healthz", "/livez", "/readyz")
"""The health endpoints, which respond with one word and no newline."""
_MERGED = ("application/merge-patch+json", "application/strategic-merge-patch+json")
"""Both mean the same for what a Node lets one change here."""
_CHANGEABLE = {"metadata": {"labels", "annotations"}, "spec": {"unschedulable"}}


@dataclass(frozen=True, slots=True)
class Request:
    """One request as it came in."""

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    accept: str = ""
    content_type: str = ""
    body: bytes = b""


def answer(cluster: Cluster, request: Request) -> tuple[int, Document]:
    """HTTP status and document; every refusal is a Status object."""
    try:
        told = None if _PATH.fullmatch(request.path) else _discovery(cluster).get(request.path)
        return 201 if request.method == "POST" else 200, told or _answered(cluster, request)
    except KubeError as error:
        return error.code, status_document(error)


def watch(cluster: Cluster, request: Request) -> AsyncGenerator[Document] | None:
    """The events of a watch, without end; None unless the request watches a kind of kube_apps, after a list."""
    found, query = _PATH.fullmatch(request.path), request.query
    is_after_list = query.get("resourceVersion", "").isdecimal() and "sendInitialEvents" not in query
    if not (found and found["plural"] in kube_apps.CREATED and "watch" in query and is_after_list):
        return None
    wanted = kube_watch.Watched(found["plural"], found["namespace"], query.get("fieldSelector", ""))
    return kube_watch.events(cluster.store, wanted, int(query["resourceVersion"]))


def status_document(error: KubeError) -> Document:
    """The Status object of an error."""
    told = {"status": "Failure", "message": error.message, "reason": error.reason, "code": error.code}
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}} | told


def patch(cluster: Cluster, kind: Kind, name: str, change: Document, namespace: str = "") -> Document:
    """Merge a change into an object; None removes what is there. Raises KubeError (NotFound, Conflict)."""

    def edit(document: Document) -> None:
        if value_at(change, "metadata.resourceVersion") not in (None, document["metadata"]["resourceVersion"]):
            why = "the object has been modified; please apply your changes to the latest version and try again"
            raise KubeError(409, "Conflict", f'Operation cannot be fulfilled on {kind.qualified} "{name}": {why}')
        _merge(document, change)
        if kind.plural == "nodes":
            kube_nodes.keep_cordon(document, cluster.timer.now())
            kube_nodes.reset_topology(document)

    return cluster.store.change(kind.key, name, edit, namespace)


def delete(cluster: Cluster, kind: Kind, name: str, namespace: str = "") -> None:
    """Begin to delete an object. Raises KubeError (NotFound)."""
    if kind.plural == "pods":
        kube_pods.terminate(cluster, cluster.store.get("pods", name, namespace))
    else:
        if kind.plural == "persistentvolumeclaims":
            kube_local_path.reclaim(cluster, cluster.store.get(kind.key, name, namespace))
        cluster.store.delete(kind.key, name, namespace)
    for lost in KINDS.values() if kind.plural == DEFINITIONS else ():
        if lost.qualified == name:
            for one in cluster.store.list(lost.key):
                cluster.store.delete(lost.key, one["metadata"]["name"], one["metadata"]["namespace"])


def _answered(cluster: Cluster, request: Request) -> Document:
    found = _PATH.fullmatch(request.path)
    kind = KINDS.get(f"{found['plural']}.{found['group']}", KINDS.get(found["plural"])) if found else None
    is_known = found and kind and (kind.group, kind.release) == (found["group"] or "", found["release"])
    if found is None or kind is None or not is_known or not cluster.store.serves(kind):
        raise KubeError(404, "NotFound", "the server could not find the requested resource")
    name, namespace = found["name"], found["namespace"]
    match request.method, name, found["eviction"]:
        case "GET", _, None if "watch" not in request.query:
            return _read(cluster, request, kind, name, namespace)
        case "POST", None, None if kind.plural in kube_apps.CREATED and namespace:
            return kube_apps.create(cluster, kind, namespace, request.content_type, request.body)
        case "DELETE", str(), None:
            delete(cluster, kind, name, namespace or "")
        case "POST", str(), str() if kind.plural == "pods":
            kube_pods.evict(cluster, cluster.store.get("pods", name, namespace or ""))
        case "PATCH", str(), None if kind.plural == "nodes" and request.content_type in _MERGED:
            return patch(cluster, kind, name, _node_change(request.body))
        case _:
            text = f"Method '{request.method} {request.path}' not implemented"
            raise KubeError(501, "NotImplemented", text)
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"}


def _read(cluster: Cluster, request: Request, kind: Kind, name: str | None, namespace: str | None) -> Document:
    label = request.query.get("labelSelector", "")
    if not re.fullmatch(r"[\w./-]*", label):
        raise KubeError(501, "NotImplemented", "the lab does not select by labels, except by the presence of one")
    if kind.plural == "leases":
        cluster.renew_leases()
    store = cluster.store
    documents = [store.get(kind.key, name, namespace or "")] if name else []
    if not name:
        documents = store.list(kind.key, namespace, request.query.get("fieldSelector", ""))
        documents = [one for one in documents if not label or label in one["metadata"].get("labels", {})]
    documents = kube_pods.counted(cluster, kind.plural, documents)
    if "as=Table" in request.accept.partition(",")[0]:
        return table_document(kind.plural, documents, cluster.timer.now())
    if name:
        return documents[0]
    metadata = {"resourceVersion": str(store.version)}
    start = int(request.query.get("continue") or 0)
    end = start + (int(request.query.get("limit") or 0) or len(documents))
    if end < len(documents):
        metadata["continue"] = str(end)
    documents = documents[start:end]
    return {"kind": f"{kind.name}List", "apiVersion": kind.version, "metadata": metadata, "items": documents}


def _node_change(body: bytes) -> Document:
    """Return the changes in a patch, without its ordering directives for unchanged lists. Raises KubeError."""
    try:
        change = {
            part: {name: value for name, value in fields.items() if not name.startswith("$setElementOrder/")}
            for part, fields in json.loads(body).items()
        }
    except (ValueError, AttributeError) as problem:
        raise KubeError(400, "BadRequest", f"error decoding patch: {problem}") from problem
    if not all(fields.keys() <= _CHANGEABLE.get(part, set()) for part, fields in change.items()):
        raise KubeError(
            501, "NotImplemented", "the lab changes only labels, annotations and spec.unschedulable of a node"
        )
    return change


def _merge(document: dict[str, Any], change: Mapping[str, Any]) -> None:
    """RFC 7386: null removes, objects merge, everything else replaces."""
    for name, value in change.items():
        if value is None:
            document.pop(name, None)
        elif isinstance(value, dict):
            _merge(document.setdefault(name, {}), value)
        else:
            document[name] = value


def _discovery(cluster: Cluster) -> Mapping[str, Document]:
    """Return the API discovery documents by path."""
    version = cluster.lowest_version
    served = [kind for kind in KINDS.values() if cluster.store.serves(kind)]
    groups: list[Document] = []
    for name, release in sorted({(kind.group, kind.release) for kind in served if kind.group}):
        offered = {"groupVersion": f"{name}/{release}", "version": release}
        groups.append({"name": name, "versions": [offered], "preferredVersion": offered})
    found: dict[str, Document] = {
        "/version": {"major": "1", "minor": version.split(".")[1], "gitVersion": version, "platform": "linux/amd64"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
        "/api/v1": _resources("v1", served),
    }
    versions = [group["preferredVersion"]["groupVersion"] for group in groups]
    return found | {f"/apis/{version}": _resources(version, served) for version in versions}


def _resources(version: str, served: Iterable[Kind]) -> Document:
    listed = [
        {
            "name": kind.plural,
            "singularName": kind.name.lower(),
            "namespaced": kind.is_namespaced,
            "kind": kind.name,
            "verbs": ["delete", "get", "list"],
            "shortNames": [kind.short] if kind.short else [],
        }
        for kind in served
        if kind.version == version
    ]
    if version == "v1":
        eviction = {"group": "policy", "version": "v1", "kind": "Eviction"}
        listed.append({"name": "pods/eviction", "singularName": "", "namespaced": True, "verbs": ["create"]} | eviction)
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": listed}
