"""The finding `ingress-address`, and the situations in which it stays silent."""

import pytest

from homelab.health_checker.findings.checks import CHECKS, Tier, collect
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS
from homelab.k3s_manager.workloads.system_replicas import SERVICES
from homelab.model import K3sFacts
from homelab.model.health import HealthKind
from homelab.state.vm_notes import format_time
from unit.builders import k3s_node
from unit.surveys import survey_of
from unit.system_objects import NOW, system_pod

KIND = HealthKind.INGRESS_ADDRESS


def check(name="traefik", age_s=600, ready_s=600, pods=(), ingress=None, **spec):
    service = {
        "metadata": {"name": name, "creationTimestamp": format_time(NOW - age_s)},
        "spec": {"type": "LoadBalancer", **spec},
        "status": {"loadBalancer": {"ingress": ingress} if ingress else {}},
    }
    survey = survey_of(k3s=K3sFacts(is_wanted=True, nodes=(k3s_node("a", ready_since=NOW - ready_s),)))
    survey.context.clock.now = lambda: NOW
    survey.k3s.list_objects = {SERVICES: [service], SYSTEM_PODS: pods}.get
    return collect(survey, Tier.DAILY, [one for one in CHECKS if one.kind is KIND])


def test_pending_service_is_unhealthy_and_changes_no_exit_code():
    health = check()

    (finding,) = health.findings
    assert (finding.key, finding.is_failure, health.is_healthy) == ("ingress-address:traefik", False, False)


@pytest.mark.parametrize(
    ("cluster", "is_decided"),
    [
        ({"ingress": [{"ip": "192.0.2.80"}]}, True),
        ({"externalIPs": ["192.0.2.80"]}, True),
        ({"type": "NodePort"}, True),
        ({"name": "another"}, True),
        ({"pods": [system_pod("a", SERVICELB_PODS)]}, True),
        ({"age_s": 599}, False),
        ({"ready_s": 599}, False),
    ],
)
def test_other_situations_are_no_finding(cluster, is_decided):
    health = check(**cluster)

    assert (health.findings, KIND in health.checked) == ((), is_decided)
