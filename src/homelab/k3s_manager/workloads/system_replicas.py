"""Reads and raises the number of pods of the CoreDNS and the Traefik that k3s ships.

k3s' manifest for CoreDNS states no number, so a scaled Deployment stays scaled. Traefik's number is a value of its Helm
chart. A chart has only one HelmChartConfig, which homelab leaves to the owner unless it has written all of its values.
"""

import json
from collections.abc import Callable, Iterable
from typing import NamedTuple

from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads.pod_health import ListObjects
from homelab.k3s_manager.workloads.tolerations import tolerates
from homelab.model import K3sNode
from homelab.model.settings import MAX_SYSTEM_REPLICAS
from homelab.model.taints import repel_pods

KEY = "K3S_SYSTEM_REPLICAS"
DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
CHARTS = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts"
CHART_CONFIGS = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmchartconfigs"
MANIFEST_ANNOTATION = "objectset.rio.cattle.io/owner-name"
"""Names the file in k3s' `manifests` directory that an object comes from."""
TOLERATIONS = (
    {"key": "CriticalAddonsOnly", "operator": "Exists"},
    {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists", "effect": "NoSchedule"},
)
"""Source: k3s, manifests/coredns.yaml and traefik.yaml."""
SPREAD_VALUES = """\
topologySpreadConstraints:
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: DoNotSchedule
  matchLabelKeys: [pod-template-hash]
  labelSelector: {matchLabels: {app.kubernetes.io/name: traefik}}
- maxSkew: 1
  topologyKey: topology.kubernetes.io/zone
  whenUnsatisfiable: ScheduleAnyway
  matchLabelKeys: [pod-template-hash]
  labelSelector: {matchLabels: {app.kubernetes.io/name: traefik}}"""
"""The zone is the Proxmox host. As for CoreDNS, it is only a preference, because other machines may have no zone."""


class Scale(NamedTuple):
    """How many pods a component is meant to have."""

    replicas: int
    is_set_by_owner: bool = False
    config_version: str = ""
    """The resourceVersion of Traefik's HelmChartConfig, if there is one."""
    failure_policy: str = ""
    """The chart's policy, which a new HelmChartConfig must repeat. Its default uninstalls Traefik if Helm fails."""

    def can_rise_to(self, wanted: int) -> bool:
        """Check whether homelab may add pods. A component without any has been switched off."""
        return 0 < self.replicas < wanted and not self.is_set_by_owner


class Component(NamedTuple):
    """A component of k3s that homelab can scale."""

    title: str
    disabling_flags: frozenset[str]
    read: Callable[[ListObjects], Scale | None]
    """Returns None if the component is missing or is not k3s' own. Raises Failed."""
    write: Callable[[K3sServer, Scale, int], None]
    """Raises Failed, also if someone else has changed the scale since it was read."""

    def scale_up(self, server: K3sServer, wanted: int) -> bool:
        """Raise the number of pods if it is lower, and return whether it was. This is safe to repeat."""
        scale = self.read(server.list_objects)
        if scale is None or not scale.can_rise_to(wanted):
            return False
        self.write(server, scale, wanted)
        return True


def are_tolerated(taints: Iterable[str]) -> bool:
    """Check whether k3s' own pods run on a node with these taints."""
    return not repel_pods(taint for taint in taints if not tolerates({"spec": {"tolerations": TOLERATIONS}}, taint))


def list_eligible_nodes(nodes: Iterable[K3sNode]) -> list[K3sNode]:
    """Return the nodes that would accept one of k3s' own pods now."""
    working = (node for node in nodes if node.is_ready and not node.is_cordoned and node.stopped_at is None)
    return [node for node in working if are_tolerated(node.taints)]


def format_traefik_values(replicas: int) -> str:
    """Return the chart values for this many pods on different hosts."""
    return f"deployment:\n  replicas: {replicas}\n{SPREAD_VALUES}"


def _format_own_values(replicas: int) -> str:
    """Return the values that homelab writes. It recognizes them by this text, which is therefore a stored format."""
    comment = f"# homelab wrote these values for {replicas} pods. After any edit, it leaves them alone."
    return f"{comment}\n{format_traefik_values(replicas)}"


def parse_own_replicas(config: KubeObject) -> int | None:
    """Return the number of pods in a HelmChartConfig that has only homelab's values, and None for any other.

    A label would prove nothing, because both `kubectl apply` and k3s keep it when they replace the values.
    """
    spec = config.get("spec") or {}
    if spec.get("values") or spec.get("valuesSecrets") or _manifest_of(config):
        return None
    counts = range(1, MAX_SYSTEM_REPLICAS + 1)
    return next((count for count in counts if spec.get("valuesContent") == _format_own_values(count)), None)


def _read_coredns(list_objects: ListObjects) -> Scale | None:
    with parse_errors_for("the Deployment of CoreDNS"):
        deployment = _find(list_objects(DEPLOYMENTS), "coredns")
        if deployment is None or _manifest_of(deployment) != "coredns":
            return None
        return Scale(int(deployment["spec"]["replicas"]))


def _write_coredns(server: K3sServer, scale: Scale, wanted: int) -> None:
    counts = (f"--current-replicas={scale.replicas}", f"--replicas={wanted}")
    server.kubectl("scale", "deployment", "coredns", "-n", "kube-system", *counts)


def _read_traefik(list_objects: ListObjects) -> Scale | None:
    with parse_errors_for("the Helm chart of Traefik"):
        chart = _find(list_objects(CHARTS), "traefik")
        if chart is None or not _is_packaged_chart(chart):
            return None
        deployment = _find(list_objects(DEPLOYMENTS), "traefik")
        replicas = int(deployment["spec"]["replicas"]) if deployment else 1  # Helm may still be installing it
        config = _find(list_objects(CHART_CONFIGS), "traefik")
        if config is None:
            return Scale(replicas, failure_policy=chart["spec"].get("failurePolicy", ""))
        written = parse_own_replicas(config)
        if written is None or replicas == 0:
            return Scale(replicas, is_set_by_owner=True)
        return Scale(max(replicas, written), config_version=config["metadata"]["resourceVersion"])


def _is_packaged_chart(chart: KubeObject) -> bool:
    """Check that k3s has installed the chart, and that nobody has added ACME, with which it refuses a second pod."""
    return _manifest_of(chart) == "traefik" and "acme" not in json.dumps(chart["spec"])


def _write_traefik(server: K3sServer, scale: Scale, wanted: int) -> None:
    spec = {"valuesContent": _format_own_values(wanted)}
    if scale.failure_policy:
        spec["failurePolicy"] = scale.failure_policy
    if scale.config_version:
        patch = json.dumps({"metadata": {"resourceVersion": scale.config_version}, "spec": spec})
        server.kubectl("patch", "helmchartconfig", "traefik", "-n", "kube-system", "--type=merge", "-p", patch)
    else:
        metadata = {"name": "traefik", "namespace": "kube-system"}
        config = {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": metadata, "spec": spec}
        server.create(json.dumps(config), "--save-config")  # so that the owner's `kubectl apply` removes these values


def _find(objects: Iterable[KubeObject], name: str) -> KubeObject | None:
    return next((item for item in objects if item["metadata"]["name"] == name), None)


def _manifest_of(item: KubeObject) -> str:
    return str((item["metadata"].get("annotations") or {}).get(MANIFEST_ANNOTATION, ""))


COREDNS = Component("CoreDNS", frozenset({"--disable=coredns"}), _read_coredns, _write_coredns)
TRAEFIK = Component(
    "Traefik", frozenset({"--disable=traefik", "--disable-helm-controller"}), _read_traefik, _write_traefik
)
