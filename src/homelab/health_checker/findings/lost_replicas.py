"""Finds the Longhorn volumes that have lost all their replicas, or have lost one and get no new one."""

from collections.abc import Sequence

from homelab.errors import Failed, Problem, join_hints
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.cluster.parsers import parse_errors_for
from homelab.k3s_manager.workloads.longhorn_replicas import (
    DRIVER,
    MAKE_ROOM,
    SHOW_REASON,
    Shortage,
    list_faulted,
    list_shortages,
)
from homelab.k3s_manager.workloads.longhorn_volumes import read_longhorn_objects, summarize_volumes
from homelab.k3s_manager.workloads.pod_health import VOLUMES, is_in_service, is_steady
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.report.text import count_of


def find_lost_replicas(survey: Survey) -> list[HealthFinding]:
    """Return one finding for each condition. This logs in to a server only if Longhorn is in use. Raises Failed."""
    with parse_errors_for("the list of volumes"):
        drivers = {volume["spec"].get("csi", {}).get("driver") for volume in survey.k3s.list_objects(VOLUMES)}
    if DRIVER not in drivers:
        return []

    nodes = survey.plan.k3s.nodes
    now = survey.context.clock.now()
    settled = [node for node in nodes if is_in_service(node, now)]
    objects = survey.k3s.servers.ask(read_longhorn_objects)
    with parse_errors_for("a Longhorn volume"):
        shortages = list(list_shortages(objects, settled))
        faulted = list_faulted(objects)

    # A volume is also faulted while the nodes with its replicas are off. Longhorn salvages it when they return.
    away = {node.name for node in nodes if not is_steady(node, now)}
    dead = [volume for volume, holders in faulted.items() if not holders & away]

    findings = [_describe_dead(dead)] if dead else []
    if shortages:
        findings.append(_describe_shortages(shortages))

    has_returned = any(node.is_ready and not node.is_cordoned and node not in settled for node in nodes)
    if not findings and (faulted or has_returned):
        raise Failed("a node is off or has only just returned, and may or may not get its replicas back")
    return findings


def _describe_dead(volumes: Sequence[str]) -> HealthFinding:
    problem = Problem(
        f"Longhorn has no working replica of {summarize_volumes(volumes)}",
        "all replicas have failed, so no app can use that data",
        join_hints("In Longhorn's web interface, salvage a replica or restore a backup.", SHOW_REASON),
    )
    return HealthFinding(HealthKind.REPLICAS_LOST, "faulted", Severity.ERROR, problem, len(volumes))


def _describe_shortages(shortages: Sequence[Shortage]) -> HealthFinding:
    worst = min(shortages, key=lambda shortage: len(shortage.holders))
    problem = Problem(
        f"Longhorn cannot replace the lost replicas of {summarize_volumes([one.volume for one in shortages])}",
        f"{worst.volume} has only {count_of(len(worst.holders), 'healthy replica')} left",
        MAKE_ROOM,
    )
    level = sum(shortage.missing_count for shortage in shortages)
    return HealthFinding(HealthKind.REPLICAS_LOST, "cluster", Severity.WARNING, problem, level)
