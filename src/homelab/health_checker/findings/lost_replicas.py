"""Finds the Longhorn volumes that have lost a replica, and get no new one."""

from homelab.errors import Failed, Problem
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.cluster.parsers import parse_errors_for
from homelab.k3s_manager.workloads.longhorn_replicas import DRIVER, MAKE_ROOM, read_shortages
from homelab.k3s_manager.workloads.longhorn_volumes import summarize_volumes
from homelab.k3s_manager.workloads.pod_health import VOLUMES, is_in_service
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.report.text import count_of


def find_lost_replicas(survey: Survey) -> list[HealthFinding]:
    """Return one finding for all such volumes. This logs in to a server only if Longhorn is in use. Raises Failed."""
    with parse_errors_for("the list of volumes"):
        drivers = {volume["spec"].get("csi", {}).get("driver") for volume in survey.k3s.list_objects(VOLUMES)}
    if DRIVER not in drivers:
        return []
    nodes = survey.plan.k3s.nodes
    settled = [node for node in nodes if is_in_service(node, survey.context.clock.now())]
    shortages = survey.k3s.servers.ask(lambda server: read_shortages(server, settled))
    if not shortages:
        if any(node.is_ready and not node.is_cordoned and node not in settled for node in nodes):
            raise Failed("a node has only just returned, and may or may not get its replicas back")
        return []
    worst = min(shortages, key=lambda shortage: len(shortage.holders))
    problem = Problem(
        f"Longhorn cannot replace the lost replicas of {summarize_volumes([one.volume for one in shortages])}",
        f"{worst.volume} has only {count_of(len(worst.holders), 'healthy replica')} left",
        MAKE_ROOM,
    )
    level = sum(shortage.missing_count for shortage in shortages)
    return [HealthFinding(HealthKind.REPLICAS_LOST, "cluster", Severity.WARNING, problem, level)]
