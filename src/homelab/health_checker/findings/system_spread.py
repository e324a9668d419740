"""Finds out whether DNS and ingress depend on one host, and why they still do with K3S_SYSTEM_REPLICAS."""

from collections.abc import Iterator

from homelab.errors import Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.workloads.crowded_pods import find_crowding, map_hosts
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS, TRAEFIK_PODS, PodGroup, Spread, list_spreads
from homelab.k3s_manager.workloads.system_replicas import (
    KEY,
    TRAEFIK,
    Target,
    choose_target,
    format_traefik_values,
    list_eligible_nodes,
)
from homelab.model import Plan, Severity
from homelab.model.health import HealthFinding, HealthKind


def read_spreads(survey: Survey) -> list[Spread]:
    """Return where the pods for DNS and ingress run. Raises Failed."""
    return list_spreads(survey.list_objects(SYSTEM_PODS), _map_hosts(survey.plan))


def find_lacking_spread(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each component that falls short of K3S_SYSTEM_REPLICAS, if only the owner can change that."""
    eligible = list_eligible_nodes(survey.plan.k3s.nodes)
    wanted = choose_target(survey.context.config.k3s.system_replicas, len(eligible), survey.plan.k3s.nodes)
    if wanted.replicas <= 1:
        return

    hosts = _map_hosts(survey.plan)
    pods = survey.list_objects(SYSTEM_PODS)
    for group in (spread.group for spread in read_spreads(survey)):
        if group is SERVICELB_PODS:  # a DaemonSet's pod cannot move
            continue
        crowding = find_crowding(group, pods, survey.plan.k3s.nodes, hosts)
        if group is TRAEFIK_PODS and (values := _find_values_for_owner(survey, wanted, is_crowded=bool(crowding))):
            yield _finding(group, _suggest_values(values))
        elif crowding:
            yield _finding(group, crowding.problem)


def _find_values_for_owner(survey: Survey, wanted: Target, *, is_crowded: bool) -> Target | None:
    """Return the settings to add to the owner's own configuration of Traefik, if it falls short."""
    scale = TRAEFIK.read(survey.list_objects)
    if scale is None or not scale.is_set_by_owner:
        return None
    if is_crowded and scale.is_spread_by_node:  # repeating its constraints would move no pod
        return None
    return scale.find_lacking(wanted) or (Target(scale.replicas) if is_crowded else None)


def _map_hosts(plan: Plan) -> dict[str, str]:
    vms = [facts.vm for facts in plan.all_facts if facts.vm]
    hosts = {node.name: vm.node for vm in vms for node in plan.k3s.nodes_of(vm)}
    return map_hosts(plan.k3s.nodes, hosts)


def _suggest_values(target: Target) -> Problem:
    return Problem(
        f"{KEY} does not cover Traefik",
        "homelab leaves your HelmChartConfig alone",
        run_hint(
            "Unless Traefik has a volume or uses ACME, which allows only one pod, it needs these values. "
            "Helm keeps only the last of two equal keys, so merge them with the keys in your valuesContent:",
            *format_traefik_values(target).splitlines(),
        ),
    )


def _finding(group: PodGroup, problem: Problem) -> HealthFinding:
    return HealthFinding(HealthKind.SYSTEM_REPLICAS, group.title.lower(), Severity.WARNING, problem)
