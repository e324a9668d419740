"""The OCI specs that containerd keeps below /run and in its database. Only their mounts are emulated."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from pvelab.kubernetes.kube_objects import Document, ObjectStore, value_at
from pvelab.kubernetes.kube_scheduler import volumes_of

if TYPE_CHECKING:
    from pvelab.shell.files import FileSystem

TASKS = "/run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io"
DATABASE = "/var/lib/rancher/k3s/agent/containerd/io.containerd.metadata.v1.bolt/meta.db"
"""It outlasts a reboot. Here it has only the containers with a host path, and keeps them as a free page would."""
PAGE_START = b"\0\xed"
_OF_KUBERNETES = ("proc", "/var/lib/kubelet/", "/var/lib/rancher/")


def specs_on(store: ObjectStore, node_name: str) -> dict[str, Document]:
    """Return the specs of the containers that run on a node, by container ID."""
    specs = {}
    for pod in store.list("pods", selector=f"spec.nodeName={node_name},status.phase=Running"):
        for number, container in enumerate(pod["spec"].get("containers", [])):
            container_id = hashlib.sha256(f"{pod['metadata']['uid']}/{number}".encode()).hexdigest()
            specs[container_id] = {"mounts": list_mounts(store, pod, container)}
    return specs


def write_specs(files: FileSystem, specs: Mapping[str, Document]) -> None:
    """Write the specs of new containers, and remove those of containers that have ended."""
    for container_id in files.names(TASKS) if files.is_folder(TASKS) else ():
        if container_id not in specs:
            files.remove_folder(f"{TASKS}/{container_id}", tree=True)
    for container_id, spec in specs.items():
        path = f"{TASKS}/{container_id}/config.json"
        if not files.exists(path):
            with suppress(OSError):  # the emulator's /run is on the OS disk, which a fault may have filled
                text = json.dumps(spec, separators=(",", ":")).encode()
                files.provide(path, text)
                if any(not mount["source"].startswith(_OF_KUBERNETES) for mount in spec["mounts"]):
                    earlier = files.read(DATABASE) if files.exists(DATABASE) else b""
                    files.provide(DATABASE, earlier + PAGE_START + text)


def list_mounts(store: ObjectStore, pod: Document, container: Document) -> list[Document]:
    """List a container's mounts. As a shorthand for tests, a pod without any volumeMounts mounts all its volumes."""
    sources = _host_paths_by_volume(store, pod)
    wanted = container.get("volumeMounts", [])
    if not any("volumeMounts" in one for one in pod["spec"]["containers"]):
        wanted = [{"name": name, "mountPath": f"/{name}"} for name in sources]
    return [
        {"destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid", "noexec", "nodev"]},
        _bind(f"/var/lib/kubelet/pods/{pod['metadata']['uid']}/etc-hosts", {"mountPath": "/etc/hosts"}),
        *(_bind(sources[mount["name"]], mount) for mount in wanted if mount["name"] in sources),
    ]


def _bind(source: str, mount: Document) -> Document:
    options = ["rbind", "rprivate", "ro" if mount.get("readOnly") else "rw"]
    return {"destination": mount.get("mountPath", ""), "type": "bind", "source": source, "options": options}


def _host_paths_by_volume(store: ObjectStore, pod: Document) -> dict[str, str]:
    by_claim = {
        value_at(one, "spec.claimRef.name"): value_at(one, "spec.hostPath.path") or value_at(one, "spec.local.path")
        for one in volumes_of(store, pod)
    }
    paths = {}
    for volume in pod["spec"].get("volumes", []):
        path = value_at(volume, "hostPath.path") or by_claim.get(value_at(volume, "persistentVolumeClaim.claimName"))
        if path:
            paths[volume.get("name", "")] = path
    return paths
