"""local-path-provisioner, which gives a claim a directory on the node of its first pod, and deletes it again."""

from __future__ import annotations

import json
import posixpath
from contextlib import suppress
from typing import TYPE_CHECKING

from pvelab.kubernetes.kube_objects import Document, value_at
from pvelab.kubernetes.kube_scheduler import volumes_of

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster
    from pvelab.kubernetes.kube_objects import ObjectStore

RETRY_S = 5.0
_MARK = {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}


def provision(cluster: Cluster, pod: Document, node_name: str) -> None:
    """Bind a new volume to each claim of the pod that has none. Raises KubeError for a missing claim, or OSError."""
    store, namespace = cluster.store, pod["metadata"]["namespace"]
    for name in filter(
        None, (value_at(one, "persistentVolumeClaim.claimName") for one in pod["spec"].get("volumes", []))
    ):
        claim = store.get("persistentvolumeclaims", name, namespace)
        if "volumeName" not in claim["spec"]:
            _bind(cluster, claim, node_name)


def reclaim(cluster: Cluster, claim: Document) -> None:
    """Delete the volume and the directory of a deleted claim, once no pod uses it and its node is up."""
    store, name = cluster.store, claim["spec"].get("volumeName", "")

    def attempt() -> None:
        volume = store.find("persistentvolumes", name)
        if volume is None or not _is_disposable(volume):
            return
        (term,) = value_at(volume, "spec.nodeAffinity.required.nodeSelectorTerms")
        running = cluster.kubelets.get(term["matchExpressions"][0]["values"][0])
        if running is None or running.kubelet.files is None or _is_used(store, name):
            cluster.timer.after(RETRY_S, attempt)
            return
        with suppress(OSError):  # it runs `rm -rf`
            running.kubelet.files.remove_folder(volume["spec"]["local"]["path"], tree=True)
        store.delete("persistentvolumes", name)

    cluster.timer.after(RETRY_S, attempt)


def _is_disposable(volume: Document) -> bool:
    is_own = _MARK.items() <= volume["metadata"].get("annotations", {}).items()
    return is_own and bool(volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete")


def _is_used(store: ObjectStore, volume_name: str) -> bool:
    return any(one["metadata"]["name"] == volume_name for pod in store.list("pods") for one in volumes_of(store, pod))


def _bind(cluster: Cluster, claim: Document, node_name: str) -> None:
    store, metadata = cluster.store, claim["metadata"]
    name = f"pvc-{metadata['uid']}"
    config = json.loads(store.get("configmaps", "local-path-config", "kube-system")["data"]["config.json"])
    path = f"{config['nodePathMap'][0]['paths'][0]}/{name}_{metadata['namespace']}_{metadata['name']}"
    files = cluster.kubelets[node_name].kubelet.files
    assert files is not None
    files.make_folder(posixpath.dirname(path), parents=True)
    files.make_folder(path, mode=0o777, parents=True)

    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node_name]}
    spec = {
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {"kind": "PersistentVolumeClaim", "namespace": metadata["namespace"], "name": metadata["name"]},
        "local": {"path": path},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        "persistentVolumeReclaimPolicy": "Delete",
        "storageClassName": "local-path",
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "annotations": _MARK.copy()}}
    store.create("persistentvolumes", volume | {"spec": spec, "status": {"phase": "Bound"}})

    def bind(held: Document) -> None:
        held["spec"]["volumeName"] = name
        held["status"] = {"phase": "Bound"}

    store.change("persistentvolumeclaims", metadata["name"], bind, metadata["namespace"])
