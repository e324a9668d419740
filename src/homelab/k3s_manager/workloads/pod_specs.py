"""Reads host paths, claims and owners from pods and from the pod templates of workloads. Pure functions."""

from collections.abc import Iterator

from homelab.guest.files.k3s_files import is_system_path
from homelab.guest.storage.host_path_rules import canonicalize
from homelab.k3s_manager.cluster.parsers import KubeObject

WORKLOAD_KINDS = "daemonsets,deployments,statefulsets,cronjobs,jobs"
"""The argument for `kubectl get` that lists the objects with a pod template."""
DIRECTORY_TYPES = frozenset({"", "Directory", "DirectoryOrCreate"})
"""The hostPath types that can be a directory."""
FILE_TYPES = frozenset({"File", "FileOrCreate"})


def name_of(document: KubeObject) -> str:
    """Return NAMESPACE/NAME."""
    return "{namespace}/{name}".format_map(document["metadata"])


def condition_of(document: KubeObject, kind: str) -> KubeObject:
    """Return the condition of this type of a pod or Job, or an empty one."""
    conditions = document.get("status", {}).get("conditions") or []
    return next((condition for condition in conditions if condition["type"] == kind), {})


def pod_spec_of(workload: KubeObject) -> KubeObject:
    """Return the pod spec in a workload's template, or an empty one."""
    spec = workload.get("spec", {})
    if workload["kind"] == "CronJob":
        spec = spec["jobTemplate"]["spec"]
    return dict(spec.get("template", {}).get("spec", {}))


def is_dormant(workload: KubeObject) -> bool:
    """Check whether a workload is meant to have no pods at times, so that its pods do not show where its data is."""
    spec = workload.get("spec", {})
    return workload["kind"] == "CronJob" or spec.get("replicas") == 0 or bool(spec.get("suspend"))


def owners_of(pod: KubeObject) -> set[tuple[str, str]]:
    """Return the kind and NAMESPACE/NAME of each owner. A ReplicaSet also stands for the Deployment that named it."""
    namespace = pod["metadata"]["namespace"]
    owners = set()
    for owner in pod["metadata"].get("ownerReferences", []):
        name = owner.get("name", "")
        owners.add((owner["kind"], f"{namespace}/{name}"))
        if owner["kind"] == "ReplicaSet":
            owners.add(("Deployment", f"{namespace}/{name.rpartition('-')[0]}"))
    return owners


def claims_of(spec: KubeObject, namespace: str) -> tuple[str, ...]:
    """Return the PersistentVolumeClaims of a pod spec as NAMESPACE/NAME."""
    sources = (volume.get("persistentVolumeClaim") for volume in spec.get("volumes", []))
    return tuple(f"{namespace}/{source['claimName']}" for source in sources if source)


def host_paths_of(
    spec: KubeObject, types: frozenset[str] = DIRECTORY_TYPES, *, only_writable: bool = True
) -> tuple[str, ...]:
    """Return the canonical host paths of these types in a pod spec that can hold workload data."""
    paths = _host_paths(spec, types, only_writable=only_writable)
    return tuple(dict.fromkeys(path for path in paths if not is_system_path(path)))


def _host_paths(spec: KubeObject, types: frozenset[str], *, only_writable: bool) -> Iterator[str]:
    """Yield the host paths of a pod spec and, for a system path, also the subPaths that are mounted."""
    containers = (*spec.get("containers", []), *spec.get("initContainers", []))
    all_mounts = [mount for container in containers for mount in container.get("volumeMounts", [])]
    for volume in spec.get("volumes", []):
        if "hostPath" not in volume or volume["hostPath"].get("type", "") not in types:
            continue
        mounts = [mount for mount in all_mounts if mount["name"] == volume["name"]]
        relevant = [mount for mount in mounts if not (only_writable and mount.get("readOnly"))]
        if mounts and not relevant:  # every mount is read-only
            continue

        path = canonicalize(volume["hostPath"].get("path", "/"))
        yield path
        if is_system_path(path):  # such as /var/lib with the subPath grafana
            yield from (canonicalize(f"{path}/{mount['subPath']}") for mount in relevant if mount.get("subPath"))
