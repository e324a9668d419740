"""Finds out whether DNS and ingress depend on one host, and why they still do with K3S_SYSTEM_REPLICAS."""

from collections.abc import Iterator, Sequence

from homelab.errors import Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS, TRAEFIK_PODS, Spread, list_spreads
from homelab.k3s_manager.workloads.system_replicas import (
    KEY,
    TRAEFIK,
    Target,
    choose_target,
    format_traefik_values,
    list_eligible_nodes,
)
from homelab.model import K3sNode, Plan, Severity
from homelab.model.health import HealthFinding, HealthKind


def read_spreads(survey: Survey) -> list[Spread]:
    """Return where the pods for DNS and ingress run. Raises Failed."""
    return list_spreads(survey.list_objects(SYSTEM_PODS), _map_hosts(survey.plan))


def find_lacking_spread(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each component that falls short of the key in a way that only the owner can change."""
    eligible = list_eligible_nodes(survey.plan.k3s.nodes)
    wanted = choose_target(survey.context.config.k3s.system_replicas, len(eligible), survey.plan.k3s.nodes)
    if wanted.replicas <= 1:
        return
    hosts = _map_hosts(survey.plan)
    has_several_hosts = len({hosts[node.name] for node in eligible}) > 1
    for spread in read_spreads(survey):
        if spread.group is SERVICELB_PODS:  # a DaemonSet's pod cannot move
            continue
        is_crowded = has_several_hosts and len(spread.hosts_by_pod) > 1 and not spread.survives_host_loss
        if spread.group is TRAEFIK_PODS and (values := _find_values_for_owner(survey, wanted, is_crowded=is_crowded)):
            yield _finding(spread, _suggest_values(values))
        elif wanted.prefers_same_node and (problem := _find_server_without_pod(spread, eligible)):
            yield _finding(spread, problem)
        elif is_crowded:
            pod, host = max(spread.hosts_by_pod.items())
            yield _finding(spread, _suggest_move(f"all ready pods of {spread.group.title} are on the host {host}", pod))


def _find_values_for_owner(survey: Survey, wanted: Target, *, is_crowded: bool) -> Target | None:
    """Return the settings to add to the owner's own configuration of Traefik, if it falls short."""
    scale = TRAEFIK.read(survey.list_objects)
    if scale is None or not scale.is_set_by_owner:
        return None
    return scale.find_lacking(wanted) or (Target(scale.replicas) if is_crowded else None)


def _find_server_without_pod(spread: Spread, eligible: Sequence[K3sNode]) -> Problem | None:
    """Look for a server whose pod has moved in with another, as in a restore. It never moves back."""
    kept_by_node = {node: pod for pod, node in spread.nodes_by_pod.items()}
    spare = sorted(spread.nodes_by_pod.keys() - kept_by_node.values())
    without = [node.name for node in eligible if node.is_server and node.name not in kept_by_node]
    if not spare or not without:
        return None
    return _suggest_move(f"{without[0]} has no {spread.group.title} pod, while another node has several", *spare)


def _map_hosts(plan: Plan) -> dict[str, str]:
    """Return the Proxmox host of each working k3s node. A machine that is not in `.env` is its own host."""
    vms = [facts.vm for facts in plan.all_facts if facts.vm]
    hosts = {node.name: vm.node for vm in vms for node in plan.k3s.nodes_of(vm)}
    working = (node.name for node in plan.k3s.nodes if node.is_ready and node.stopped_at is None)
    return {name: hosts.get(name, name) for name in working}


def _suggest_values(target: Target) -> Problem:
    return Problem(
        f"{KEY} does not cover Traefik",
        "homelab leaves your HelmChartConfig alone",
        run_hint(
            "Unless Traefik has a volume or uses ACME, which allows only one pod, add this to its valuesContent:",
            *format_traefik_values(target).splitlines(),
        ),
    )


def _suggest_move(what: str, *pods: str) -> Problem:
    deletion = f"kubectl -n kube-system delete pod {' '.join(pods)}"
    return Problem(what, cure=run_hint("To let Kubernetes spread them again, run:", deletion))


def _finding(spread: Spread, problem: Problem) -> HealthFinding:
    return HealthFinding(HealthKind.SYSTEM_REPLICAS, spread.group.title.lower(), Severity.WARNING, problem)
