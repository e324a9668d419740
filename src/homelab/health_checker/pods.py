"""The health checks that read pods."""

from homelab.health_checker.survey import Survey
from homelab.k3s_manager.cluster import pod_health
from homelab.model.health import HealthFinding


def find_stuck_nodes(survey: Survey) -> list[HealthFinding]:
    labels = {node.config.vm_name: node.label for node in survey.nodes}
    findings = pod_health.find_stuck_nodes(survey.k3s.list_objects, survey.plan.k3s.nodes, survey.context.clock.now())
    return [finding._replace(label=labels.get(finding.subject, "")) for finding in findings]


def find_stranded_pods(survey: Survey) -> list[HealthFinding]:
    return pod_health.find_stranded_pods(survey.k3s.list_objects, survey.plan.k3s.nodes, survey.context.clock.now())
