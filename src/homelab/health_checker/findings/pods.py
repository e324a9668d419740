"""The health checks that read pods."""

from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.workloads import pod_health, system_pods
from homelab.model.health import HealthFinding


def find_stuck_nodes(survey: Survey) -> list[HealthFinding]:
    findings = pod_health.find_stuck_nodes(survey.list_objects, survey.plan.k3s.nodes, survey.context.clock.now())
    return _with_vm_labels(survey, findings)


def find_stranded_pods(survey: Survey) -> list[HealthFinding]:
    findings = pod_health.find_stranded_pods(survey.k3s.list_objects, survey.plan.k3s.nodes, survey.context.clock.now())
    return _with_vm_labels(survey, findings)


def find_failing_components(survey: Survey) -> list[HealthFinding]:
    pods = survey.list_objects(pod_health.SYSTEM_PODS)
    return system_pods.find_failing_components(pods, survey.plan.k3s.nodes, survey.context.clock.now())


def _with_vm_labels(survey: Survey, findings: list[HealthFinding]) -> list[HealthFinding]:
    """Replace the name of each finding's k3s node with the label of its VM, or with "" for another machine."""
    labels = {node.config.vm_name: node.label for node in survey.nodes}
    return [finding._replace(label=labels.get(finding.label, "")) for finding in findings]
