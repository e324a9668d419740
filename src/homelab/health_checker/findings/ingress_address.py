"""Checks that the load balancer which replaces ServiceLB has given Traefik an address. Read-only."""

from homelab.errors import Failed, Problem, join_hints, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS, is_in_service
from homelab.k3s_manager.workloads.system_pods import DOWN_S, SERVICELB_PODS
from homelab.k3s_manager.workloads.system_replicas import SERVICES
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.state.vm_notes import parse_time

PROBLEM = Problem(
    "the cluster's ingress has no address",
    "no load balancer has given Traefik's service an external IP",
    join_hints(
        "Check that a load balancer such as MetalLB runs, and that its pool has a free address for Traefik.",
        run_hint("To see the service's events, run:", "kubectl -n kube-system describe service traefik"),
        "If you reach Traefik through a tunnel, change its service's type to ClusterIP in its HelmChartConfig.",
    ),
)


def find_ingress_without_address(survey: Survey) -> list[HealthFinding]:
    """Return a finding if Traefik's service is pending. Raises Failed while it or all nodes are too new to tell."""
    now = survey.context.clock.now()
    with parse_errors_for("a pod or service"):
        if SERVICELB_PODS.select(survey.list_objects(SYSTEM_PODS)):  # other checks cover ServiceLB
            return []
        service = next(filter(_is_pending_traefik, survey.list_objects(SERVICES)), None)
        if service is None:
            return []
        created_at = parse_time(service["metadata"]["creationTimestamp"]) or now
    if now - created_at < DOWN_S or not any(is_in_service(node, now) for node in survey.plan.k3s.nodes):
        raise Failed("Traefik may still get an address")
    # This is only a warning, because the owner may reach Traefik through a tunnel or a node port.
    return [HealthFinding(HealthKind.INGRESS_ADDRESS, "traefik", Severity.WARNING, PROBLEM)]


def _is_pending_traefik(service: KubeObject) -> bool:
    spec = service["spec"]
    if service["metadata"]["name"] != "traefik" or spec["type"] != "LoadBalancer":
        return False
    return not (spec.get("externalIPs") or service["status"]["loadBalancer"].get("ingress"))
