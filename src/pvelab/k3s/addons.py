"""The components that every server deploys from its own settings, for the whole cluster: the last one to start wins."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.release import kubernetes_minor
from pvelab.kubernetes import kube_helm
from pvelab.kubernetes.kube_objects import DEFINITIONS, value_at
from pvelab.kubernetes.kube_pods import EVERYWHERE, packaged_workload

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster
    from pvelab.k3s.settings import Settings
    from pvelab.kubernetes.kube_objects import Document
    from pvelab.shell.files import FileSystem

_NAMESPACE = "kube-system"
_OTHER_NODES = "DEFAULT_PATH_FOR_NON_LISTED_NODES"
_WORKLOADS = {
    "coredns": {"coredns"},
    "local-path-provisioner": {"local-storage"},
    "metrics-server": {"metrics-server"},
    "traefik": {"traefik"},
    EVERYWHERE: {"traefik", "servicelb"},
}
"""Each packaged workload, with the components that it needs."""
_CHARTS = ("traefik-crd", "traefik")
_GATEWAY_CHART = "gateway-api-crd"
_GATEWAY_GROUP = "gateway.networking.k8s.io"
_COREFILE = ".:53 {\n    kubernetes cluster.local\n    forward . /etc/resolv.conf\n}\n"
_HELPER_POD = """\
apiVersion: v1
kind: Pod
metadata:
  name: helper-pod
spec:
  containers:
  - name: helper-pod
    image: "rancher/mirrored-library-busybox:1.37.0"
    imagePullPolicy: IfNotPresent"""


def deploy(cluster: Cluster, settings: Settings, files: FileSystem, version: str) -> None:
    """Set each component's ConfigMap, unless it is disabled or has a `.skip` file.

    Source: k3s, pkg/deploy/controller.go, manifests/local-storage.yaml, manifests/coredns.yaml.
    """
    paths = {"nodePathMap": [{"node": _OTHER_NODES, "paths": [settings.storage_path]}]}
    components = {
        "local-storage": ("local-path-config", {"config.json": json.dumps(paths), "helperPod.yaml": _HELPER_POD}),
        "coredns": ("coredns", {"Corefile": _COREFILE}),
    }

    def is_wanted(component: str) -> bool:
        skip = f"{settings.data_dir}/server/manifests/{component}.yaml.skip"
        return component not in settings.disabled and not files.exists(skip)

    cluster.critical = dict(settings.critical)
    cluster.for_agents = settings.for_agents
    _deploy_workloads(cluster, settings.disabled, is_wanted)
    for component, (name, data) in components.items():
        if is_wanted(component):
            _apply(cluster, name, data)
    if is_wanted("coredns") and not cluster.store.find("services", "kube-dns", _NAMESPACE):
        cluster.store.create("services", _dns_service())
    charts = list(_CHARTS) if is_wanted("traefik") else []
    if charts and not cluster.store.find("helmcharts", "traefik", _NAMESPACE):
        cluster.store.create("helmcharts", kube_helm.traefik_chart())
        kube_helm.upgrade_traefik(cluster.store)
    if kubernetes_minor(version) >= (1, 37) and is_wanted(_GATEWAY_CHART):
        charts.append(_GATEWAY_CHART)
        _take_over_gateway_crds(cluster)
    for chart in charts:
        if not cluster.store.find("jobs", f"helm-install-{chart}", _NAMESPACE):
            cluster.store.create("jobs", _helm_job(chart, timestamp(cluster.timer.now())))


def _dns_service() -> Document:
    ports = [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
    spec = {"type": "ClusterIP", "clusterIP": "10.43.0.10", "ports": ports}
    metadata = kube_helm.packaged_metadata("coredns") | {"name": "kube-dns"}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def _deploy_workloads(cluster: Cluster, disabled: frozenset[str], is_wanted: Callable[[str], bool]) -> None:
    """Uninstall the disabled components, and install those again that an earlier start had disabled."""
    store = cluster.store
    for name, components in _WORKLOADS.items():
        plural = "daemonsets" if name == EVERYWHERE else "deployments"
        if disabled & components:
            cluster.uninstalled.add(name)
            pods = [
                ("pods", pod["metadata"]["name"])
                for pod in store.list("pods", _NAMESPACE)
                if value_at(pod, "metadata.labels.app") == name
            ]
            jobs = [("jobs", f"helm-install-{chart}") for chart in _CHARTS if name == "traefik"]
            for kind, object_name in (("helmcharts", name), (plural, name), *pods, *jobs):
                if store.find(kind, object_name, _NAMESPACE):
                    store.delete(kind, object_name, _NAMESPACE)
        elif name in cluster.uninstalled and all(map(is_wanted, components)):
            cluster.uninstalled.remove(name)
            if not store.find(plural, name, _NAMESPACE):
                store.create(plural, packaged_workload(name))


def _take_over_gateway_crds(cluster: Cluster) -> None:
    """Overwrite the CRDs that exist. The lab does not create the others. Source: manifests/gateway-api-crd.yaml."""

    def edit(document: Document) -> None:
        document["metadata"]["annotations"] = {
            f"{_GATEWAY_GROUP}/channel": "standard",
            "meta.helm.sh/release-name": _GATEWAY_CHART,
            "meta.helm.sh/release-namespace": _NAMESPACE,
        }

    for crd in cluster.store.list(DEFINITIONS):
        if value_at(crd, "spec.group") == _GATEWAY_GROUP:
            cluster.store.change(DEFINITIONS, crd["metadata"]["name"], edit)


def _helm_job(chart: str, now: str) -> Document:
    """The Job by which k3s installs a chart, once it is done."""
    labels = {"helmcharts.helm.cattle.io/chart": chart}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": f"helm-install-{chart}", "namespace": _NAMESPACE, "labels": labels},
        "spec": {"backoffLimit": 1000, "completions": 1, "parallelism": 1},
        "status": {
            "completionTime": now,
            "conditions": [{"lastTransitionTime": now, "status": "True", "type": "Complete"}],
            "ready": 0,
            "startTime": now,
            "succeeded": 1,
            "terminating": 0,
        },
    }


def _apply(cluster: Cluster, name: str, data: dict[str, str]) -> None:
    def edit(document: Document) -> None:
        document["data"] = data

    if cluster.store.find("configmaps", name, _NAMESPACE):
        cluster.store.change("configmaps", name, edit, _NAMESPACE)
    else:
        metadata = {"name": name, "namespace": _NAMESPACE}
        cluster.store.create(
            "configmaps", {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
        )
