"""Gives the CoreDNS and the Traefik that k3s ships more pods, and lets each node prefer its own.

k3s' manifest for CoreDNS sets neither the number of pods nor that preference, so k3s keeps both changes. For Traefik,
they are values of its Helm chart. A chart has only one HelmChartConfig, which homelab leaves to the owner unless it has
written all of its values.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from homelab.errors import or_none
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.workloads.pod_health import ListObjects
from homelab.k3s_manager.workloads.tolerations import tolerates
from homelab.model import K3sNode
from homelab.model.taints import repel_pods
from homelab.report.text import count_of

KEY = "K3S_SYSTEM_REPLICAS"
DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
SERVICES = "/api/v1/namespaces/kube-system/services"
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
UPDATE_VALUES = "updateStrategy:\n  rollingUpdate:\n    maxUnavailable: 1\n"
"""With the chart's default of 0, an old pod keeps serving for as long as one node accepts no new pod."""
STATE_TAINT_PREFIX = "node.kubernetes.io/"
"""Such a taint lasts only while its node is down, cordoned or under pressure."""
SPREAD_EACH_REVISION = {"topologyKey": "kubernetes.io/hostname", "matchLabelKeys": ["pod-template-hash"]}
"""Extends k3s' constraint for CoreDNS, which also counts the old pods of an update and so can leave a node out."""
DISTRIBUTION = "trafficDistribution"
SAME_NODE = "PreferSameNode"
"""A node then uses its own pod, and so need not wait until Kubernetes notices that another node has died."""
SAME_NODE_SINCE = (1, 34)
"""Earlier versions reject the value. Source: Kubernetes, the feature gate PreferSameTrafficDistribution."""
SAME_NODE_MIN_REPLICAS = 3


class Target(NamedTuple):
    """The settings that homelab wants for a component, or that it has written."""

    replicas: int
    prefers_same_node: bool = False
    limit: int | None = None
    """The number of pods for which the nodes' taints leave room, if they restrict it."""


class Scale(NamedTuple):
    """How many pods a component is meant to have, and how its Service chooses among them."""

    replicas: int
    lacks_distribution: bool = False
    """Neither homelab nor the owner has chosen a traffic distribution."""
    is_set_by_owner: bool = False
    version: str = ""
    """The resourceVersion of what homelab would patch: the Service of CoreDNS, or Traefik's HelmChartConfig."""
    written: Target | None = None
    """What homelab has put into that HelmChartConfig."""
    is_spread_by_node: bool = False
    """The Deployment has a constraint that spreads its pods over the nodes, which SPREAD_EACH_REVISION can extend."""
    failure_policy: str = ""
    """The chart's policy, which a new HelmChartConfig must repeat. Its default uninstalls Traefik if Helm fails."""

    def find_lacking(self, wanted: Target) -> Target | None:
        """Return what must be set to reach `wanted`, or None. Only a count that homelab has written is lowered."""
        replicas = max(self.replicas, wanted.replicas)
        is_own_count = self.written is not None and self.written.replicas == self.replicas
        if wanted.limit and is_own_count:
            replicas = min(replicas, wanted.limit)
        step = Target(replicas, wanted.prefers_same_node and self.lacks_distribution)
        return step if step.replicas != self.replicas or step.prefers_same_node else None

    def find_step(self, wanted: Target) -> Target | None:
        """Return what `find_lacking` does, or None if the owner has configured the component or scaled it to 0."""
        return None if self.is_set_by_owner or self.replicas == 0 else self.find_lacking(wanted)


class Component(NamedTuple):
    """A component of k3s that homelab can scale."""

    title: str
    disabling_flags: frozenset[str]
    read: Callable[[ListObjects], Scale | None]
    """Returns None if the component is missing or is not k3s' own. Raises Failed."""
    write: Callable[[K3sServer, Scale, Target], None]
    """Raises Failed, also if someone else has changed the scale since it was read."""

    def apply(self, server: K3sServer, wanted: Target) -> list[str]:
        """Set what the component lacks, and return a description of each change. This is safe to repeat."""
        scale = self.read(server.list_objects)
        if scale is None or (step := scale.find_step(wanted)) is None:
            return []
        self.write(server, scale, step)
        done = []
        if step.replicas != scale.replicas:
            done.append(f"scaled {self.title} to {count_of(step.replicas, 'pod')}")
        if step.prefers_same_node:
            done.append(f"each node now prefers its own {self.title} pod")
        return done


def choose_target(replicas: int | None, eligible_count: int, nodes: Sequence[K3sNode]) -> Target:
    """Return the target for this value of K3S_SYSTEM_REPLICAS, with at most one pod for each eligible node.

    A second pod on the same node would add nothing, or stay Pending.
    """
    count = min(replicas or 0, eligible_count)
    limit = find_limit([node.taints for node in nodes])
    if count < SAME_NODE_MIN_REPLICAS:
        return Target(count, limit=limit)
    oldest = min((_read_version(node) for node in nodes if node.is_server), default=())
    return Target(count, prefers_same_node=oldest >= SAME_NODE_SINCE, limit=limit)


def find_limit(taints_of_nodes: Collection[Iterable[str]]) -> int | None:
    """Count the nodes that accept k3s' own pods whenever they are up. Return None if all or none of them do.

    The scheduler counts a tainted node as empty, so it gives no other node a second pod. `nodeTaintsPolicy: Honor`
    would allow that, but then every drain would move a pod away for good.
    """
    count = 0
    for taints in taints_of_nodes:
        if are_tolerated(taint for taint in taints if not taint.startswith(STATE_TAINT_PREFIX)):
            count += 1
    return count if 0 < count < len(taints_of_nodes) else None


def _read_version(node: K3sNode) -> tuple[int, ...]:
    """Return the node's k3s version. One that cannot be parsed is (), which counts as older than any other."""
    return or_none(lambda: parse_version(node.version)) or ()


def are_tolerated(taints: Iterable[str]) -> bool:
    """Check whether k3s' own pods run on a node with these taints."""
    return not repel_pods(taint for taint in taints if not tolerates({"spec": {"tolerations": TOLERATIONS}}, taint))


def list_eligible_nodes(nodes: Iterable[K3sNode]) -> list[K3sNode]:
    """Return the nodes that would accept one of k3s' own pods now."""
    working = (node for node in nodes if node.is_ready and not node.is_cordoned and not node.is_stopped_on_purpose)
    return [node for node in working if are_tolerated(node.taints)]


def format_traefik_values(target: Target) -> str:
    """Return the chart values that put the pods on different hosts."""
    service = f"service:\n  spec:\n    {DISTRIBUTION}: {SAME_NODE}\n" if target.prefers_same_node else ""
    update = UPDATE_VALUES if target.replicas > 1 else ""  # the only pod must serve until the next one is ready
    return f"deployment:\n  replicas: {target.replicas}\n{update}{service}{SPREAD_VALUES}"


def _format_own_values(target: Target) -> str:
    """Return the values that homelab writes. It recognizes them by this text, which is therefore a stored format."""
    comment = f"# homelab wrote these values for {target.replicas} pods. After any edit, it leaves them alone."
    return f"{comment}\n{format_traefik_values(target)}"


def parse_own_replicas(config: KubeObject) -> Target | None:
    """Return the settings in a HelmChartConfig that has only homelab's values, and None for any other.

    A label would prove nothing, because both `kubectl apply` and k3s keep it when they replace the values.
    """
    spec = config.get("spec") or {}
    text = str(spec.get("valuesContent"))
    count = re.search(r"replicas: (\d{1,4})", text)
    if count is None or spec.get("values") or spec.get("valuesSecrets") or _manifest_of(config):
        return None

    target = Target(int(count[1]), prefers_same_node=SAME_NODE in text)
    current_text = _format_own_values(target)
    older_text = current_text.replace(UPDATE_VALUES, "")  # as versions up to 1.18 wrote it
    return target if text in (current_text, older_text) else None


def _read_coredns(list_objects: ListObjects) -> Scale | None:
    with parse_errors_for("the Deployment or Service of CoreDNS"):
        deployment = _find(list_objects(DEPLOYMENTS), "coredns")
        if deployment is None or _manifest_of(deployment) != "coredns":
            return None
        replicas = int(deployment["spec"]["replicas"])
        service = _find(list_objects(SERVICES), "kube-dns")
        if service is None or _manifest_of(service) != "coredns":
            return Scale(replicas)
        return Scale(
            replicas,
            _lack_distribution(service),
            version=service["metadata"]["resourceVersion"],
            is_spread_by_node=_is_spread_by_node(deployment),
        )


def _is_spread_by_node(deployment: KubeObject) -> bool:
    constraints = deployment["spec"].get("template", {}).get("spec", {}).get("topologySpreadConstraints", [])
    return any(constraint["topologyKey"] == SPREAD_EACH_REVISION["topologyKey"] for constraint in constraints)


def _write_coredns(server: K3sServer, scale: Scale, step: Target) -> None:
    if step.replicas > scale.replicas:
        counts = (f"--current-replicas={scale.replicas}", f"--replicas={step.replicas}")
        server.kubectl("scale", "deployment", "coredns", "-n", "kube-system", *counts)
    if step.prefers_same_node and scale.is_spread_by_node:  # after the scaling, so that a pod keeps serving
        patch = {"spec": {"template": {"spec": {"topologySpreadConstraints": [SPREAD_EACH_REVISION]}}}}
        server.kubectl("patch", "deployment", "coredns", "-n", "kube-system", "-p", json.dumps(patch))
    if step.prefers_same_node:  # last, because the next run takes this for the sign that all is done
        _patch(server, "service", "kube-dns", scale.version, {DISTRIBUTION: SAME_NODE})


def _read_traefik(list_objects: ListObjects) -> Scale | None:
    with parse_errors_for("the Helm chart of Traefik"):
        chart = _find(list_objects(CHARTS), "traefik")
        if chart is None or not _is_packaged_chart(chart):
            return None

        deployment = _find(list_objects(DEPLOYMENTS), "traefik")
        replicas = int(deployment["spec"]["replicas"]) if deployment else 1  # Helm may still be installing it
        config = _find(list_objects(CHART_CONFIGS), "traefik")
        scale = Scale(replicas, _lack_distribution(chart, config, _find(list_objects(SERVICES), "traefik")))
        if config is None:
            return scale._replace(failure_policy=chart["spec"].get("failurePolicy", ""))

        written = parse_own_replicas(config)
        if written is None or replicas == 0:
            is_spread = deployment is not None and _is_spread_by_node(deployment)
            return scale._replace(is_set_by_owner=True, is_spread_by_node=is_spread)
        version = config["metadata"]["resourceVersion"]
        return scale._replace(replicas=max(replicas, written.replicas), version=version, written=written)


def _lack_distribution(*objects: KubeObject | None) -> bool:
    """Check that none of the objects mentions a traffic distribution, as a field or in Helm values."""
    return not any(DISTRIBUTION in json.dumps(item.get("spec")) for item in objects if item)


def _is_packaged_chart(chart: KubeObject) -> bool:
    """Check that k3s has installed the chart, and that nobody has added ACME, with which it refuses a second pod."""
    return _manifest_of(chart) == "traefik" and "acme" not in json.dumps(chart["spec"])


def _write_traefik(server: K3sServer, scale: Scale, step: Target) -> None:
    if scale.written and scale.written.prefers_same_node:  # the new values replace all earlier ones
        step = step._replace(prefers_same_node=True)
    spec = {"valuesContent": _format_own_values(step)}
    if scale.failure_policy:
        spec["failurePolicy"] = scale.failure_policy

    if scale.version:  # the HelmChartConfig exists
        _patch(server, "helmchartconfig", "traefik", scale.version, spec)
    else:
        metadata = {"name": "traefik", "namespace": "kube-system"}
        config = {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": metadata, "spec": spec}
        server.create(json.dumps(config), "--save-config")  # so that the owner's `kubectl apply` removes these values


def _patch(server: K3sServer, kind: str, name: str, version: str, spec: KubeObject) -> None:
    patch = json.dumps({"metadata": {"resourceVersion": version}, "spec": spec})
    server.kubectl("patch", kind, name, "-n", "kube-system", "--type=merge", "-p", patch)


def _find(objects: Iterable[KubeObject], name: str) -> KubeObject | None:
    return next((item for item in objects if item["metadata"]["name"] == name), None)


def _manifest_of(item: KubeObject) -> str:
    return str((item["metadata"].get("annotations") or {}).get(MANIFEST_ANNOTATION, ""))


COREDNS = Component("CoreDNS", frozenset({"--disable=coredns"}), _read_coredns, _write_coredns)
TRAEFIK = Component(
    "Traefik", frozenset({"--disable=traefik", "--disable-helm-controller"}), _read_traefik, _write_traefik
)
