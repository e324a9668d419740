"""The objects of one cluster, kept as the plain JSON documents that the Kubernetes API gives out."""

from __future__ import annotations

import pickle
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from pvelab.guest.timestamps import timestamp

Document = dict[str, Any]
Listener = Callable[[str, str, Document], None]
"""Called with the event type (ADDED, MODIFIED or DELETED), the kind's plural name and the object."""
Key = tuple[str, str, str]
"""(Kind.key, namespace, name)."""
_EVENT_FIELDS = ("reason", *(f"involvedObject.{name}" for name in ("kind", "name", "namespace", "uid")))
FIELDS = ("metadata.name", "metadata.namespace", "spec.nodeName", "status.phase", *_EVENT_FIELDS)
"""What a field selector may ask for."""
DEFINITIONS = "customresourcedefinitions"


class KubeError(Exception):
    """An answer of the API server other than success; `reason` as in a Status object."""

    def __init__(self, code: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.message = message


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of objects; `short` is what kubectl also takes for its name.

    One that `is_custom` is unknown until it has a CustomResourceDefinition. One that `is_of_old_group` has the same
    names as a kind in a newer API group.
    """

    plural: str
    name: str
    short: str
    group: str = ""
    is_namespaced: bool = True
    release: str = "v1"
    is_custom: bool = False
    is_of_old_group: bool = False

    @property
    def key(self) -> str:
        """What KINDS and the store call it."""
        return self.qualified if self.is_of_old_group else self.plural

    @property
    def qualified(self) -> str:
        """As error messages name it: poddisruptionbudgets.policy."""
        return f"{self.plural}.{self.group}" if self.group else self.plural

    @property
    def version(self) -> str:
        """apiVersion of its objects."""
        return f"{self.group}/{self.release}" if self.group else self.release

    @property
    def shown(self) -> str:
        """As kubectl names one object of it: node, poddisruptionbudget.policy."""
        return f"{self.name.lower()}.{self.group}" if self.group else self.name.lower()


KINDS = {
    kind.key: kind
    for kind in (
        Kind("namespaces", "Namespace", "ns", is_namespaced=False),
        Kind("nodes", "Node", "no", is_namespaced=False),
        Kind("persistentvolumes", "PersistentVolume", "pv", is_namespaced=False),
        Kind("persistentvolumeclaims", "PersistentVolumeClaim", "pvc"),
        Kind("pods", "Pod", "po"),
        Kind("events", "Event", "ev"),
        Kind("services", "Service", "svc"),
        Kind("secrets", "Secret", ""),
        Kind("configmaps", "ConfigMap", "cm"),
        Kind("poddisruptionbudgets", "PodDisruptionBudget", "pdb", "policy"),
        Kind("daemonsets", "DaemonSet", "ds", "apps"),
        Kind("deployments", "Deployment", "deploy", "apps"),
        Kind("statefulsets", "StatefulSet", "sts", "apps"),
        Kind("cronjobs", "CronJob", "cj", "batch"),
        Kind("jobs", "Job", "", "batch"),
        Kind("leases", "Lease", "", "coordination.k8s.io"),
        Kind(DEFINITIONS, "CustomResourceDefinition", "crd", "apiextensions.k8s.io", is_namespaced=False),
        Kind("helmcharts", "HelmChart", "", "helm.cattle.io", is_custom=True),
        Kind("helmchartconfigs", "HelmChartConfig", "", "helm.cattle.io", is_custom=True),
        *(
            Kind(f"{name.lower()}s", name, "", group, release="v1alpha1", is_custom=True, is_of_old_group=is_old)
            for group, is_old in (("traefik.containo.us", True), ("traefik.io", False))
            for name in ("IngressRoute", "IngressRouteTCP", "Middleware")
        ),
        Kind("replicas", "Replica", "lhr", "longhorn.io", release="v1beta2", is_custom=True),
        Kind("volumes", "Volume", "lhv", "longhorn.io", release="v1beta2", is_custom=True),
    )
}


@dataclass(slots=True)
class ObjectStore:
    """All objects, and what they were at each version. Documents given out are copies."""

    now: Callable[[], float]
    version: int = 1
    listeners: list[Listener] = field(default_factory=list)
    _objects: dict[Key, Document] = field(default_factory=dict)
    _history: list[tuple[int, Key, bytes | None]] = field(default_factory=list)
    """By version the object that was written, packed; None is one that was removed."""

    def find(self, plural: str, name: str, namespace: str = "") -> Document | None:
        """The object, if it exists."""
        found = self._objects.get((plural, namespace, name))
        return _copied(found) if found is not None else None

    def get(self, plural: str, name: str, namespace: str = "") -> Document:
        """The object. Raises KubeError (NotFound)."""
        return _copied(self._held(plural, name, namespace))

    def list(self, plural: str, namespace: str | None = None, selector: str = "") -> list[Document]:
        """Objects by namespace and name, of one namespace or of all. Raises KubeError for an unknown field selector."""
        held = (self._objects[key] for key in sorted(self._objects) if key[0] == plural and namespace in (None, key[1]))
        return [_copied(one) for one in held if has_fields(one, selector)]

    def serves(self, kind: Kind) -> bool:
        """Does the API know the kind?"""
        return not kind.is_custom or self.find(DEFINITIONS, kind.qualified) is not None

    def define(self, kind: Kind) -> None:
        """Register a custom kind, as a chart or manifest would."""
        names = {"plural": kind.plural, "singular": kind.name.lower(), "kind": kind.name}
        spec = {"group": kind.group, "names": names, "scope": "Namespaced", "versions": [{"name": kind.release}]}
        document = {"apiVersion": KINDS[DEFINITIONS].version, "kind": KINDS[DEFINITIONS].name, "spec": spec}
        self.create(DEFINITIONS, document | {"metadata": {"name": kind.qualified}})

    def create(self, plural: str, document: Document) -> Document:
        """Add an object. The first object of a custom kind also registers that kind.

        Raises KubeError (AlreadyExists).
        """
        if not self.serves(KINDS[plural]):
            self.define(KINDS[plural])
        metadata = document["metadata"]
        key = (plural, metadata.get("namespace", ""), metadata["name"])
        if key in self._objects:
            text = f'{KINDS[plural].qualified} "{metadata["name"]}" already exists'
            raise KubeError(409, "AlreadyExists", text)
        held = self._objects[key] = _copied(document)
        held["metadata"].update(creationTimestamp=timestamp(self.now()), uid=str(uuid.uuid4()))
        return self._changed("ADDED", plural, held)

    def change(self, plural: str, name: str, edit: Callable[[Document], object], namespace: str = "") -> Document:
        """Let `edit` alter the object in place. Raises KubeError (NotFound).

        An object that is being deleted is gone when its last finalizer is.
        """
        held = self._held(plural, name, namespace)
        before = _copied(held)
        edit(held)
        if held == before:
            return before
        metadata = held["metadata"]
        if metadata.get("deletionGracePeriodSeconds") == 0 and not metadata.get("finalizers"):
            return self._remove(plural, held)
        return self._changed("MODIFIED", plural, held)

    def delete(self, plural: str, name: str, namespace: str = "", grace_s: int = 0) -> None:
        """Remove an object, or mark it as deleted if it has finalizers or a grace period.

        Whoever terminates it within `grace_s` deletes it again without a grace period. Raises KubeError (NotFound).
        """
        held = self._held(plural, name, namespace)
        metadata = held["metadata"]
        if not metadata.get("finalizers") and not grace_s:
            self._remove(plural, held)
        elif "deletionTimestamp" not in metadata:
            due = timestamp(self.now() + grace_s)
            metadata.update(deletionTimestamp=due, deletionGracePeriodSeconds=grace_s)
            self._changed("MODIFIED", plural, held)

    def revert_to(self, version: int) -> tuple[str, ...]:
        """Revert all objects to a version, and return the names of those that were written since."""
        then: dict[Key, bytes | None] = {}
        since: set[Key] = set()
        for number, key, packed in self._history:
            if number <= version:
                then[key] = packed
            else:
                since.add(key)
        for key in sorted(since):
            held, packed = self._objects.get(key), then.get(key)
            if packed is not None:
                restored = self._objects[key] = pickle.loads(packed)
                self._changed("MODIFIED" if held else "ADDED", key[0], restored)
            elif held:
                self._remove(key[0], held)
        return tuple("/".join(filter(None, key)) for key in sorted(since))

    def _held(self, plural: str, name: str, namespace: str) -> Document:
        if (plural, namespace, name) not in self._objects:
            raise KubeError(404, "NotFound", f'{KINDS[plural].qualified} "{name}" not found')
        return self._objects[plural, namespace, name]

    def _remove(self, plural: str, held: Document) -> Document:
        metadata = held["metadata"]
        del self._objects[plural, metadata.get("namespace", ""), metadata["name"]]
        return self._changed("DELETED", plural, held)

    def _changed(self, event: str, plural: str, held: Document) -> Document:
        self.version += 1
        held["metadata"]["resourceVersion"] = str(self.version)
        key = (plural, held["metadata"].get("namespace", ""), held["metadata"]["name"])
        packed = pickle.dumps(held, pickle.HIGHEST_PROTOCOL)
        self._history.append((self.version, key, None if event == "DELETED" else packed))
        given: Document = pickle.loads(packed)
        for listener in self.listeners:
            listener(event, plural, given)
        return given


def _copied(document: Document) -> Document:
    """Documents are copied all the time, and pickle does it in a third of deepcopy's time."""
    duplicate: Document = pickle.loads(pickle.dumps(document, pickle.HIGHEST_PROTOCOL))
    return duplicate


def has_fields(document: Document, selector: str) -> bool:
    """Is the object what a field selector asks for? Raises KubeError (BadRequest) for a field that is not offered."""
    for part in filter(None, selector.split(",")):
        path, _, value = part.partition("=")
        if path.rstrip("!") not in FIELDS:
            raise KubeError(400, "BadRequest", f"field label not supported: {path}")
        if ((value_at(document, path.rstrip("!")) or "") == value) == path.endswith("!"):
            return False
    return True


def value_at(document: Any, path: str) -> Any:
    """Return the value at a path such as spec.nodeName, or None."""
    for name in path.split("."):
        document = document.get(name) if isinstance(document, dict) else None
    return document
