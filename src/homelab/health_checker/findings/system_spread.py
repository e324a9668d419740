"""Finds out whether DNS and ingress depend on one host, and why they still do with K3S_SYSTEM_REPLICAS."""

from collections.abc import Iterator

from homelab.errors import Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS, TRAEFIK_PODS, Spread, list_spreads
from homelab.k3s_manager.workloads.system_replicas import KEY, TRAEFIK, format_traefik_values, list_eligible_nodes
from homelab.model import Plan, Severity
from homelab.model.health import HealthFinding, HealthKind


def read_spreads(survey: Survey) -> list[Spread]:
    """Return where the pods for DNS and ingress run. Raises Failed."""
    return list_spreads(survey.list_objects(SYSTEM_PODS), _map_hosts(survey.plan))


def find_lacking_spread(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each component that falls short of the key in a way that only the owner can change."""
    eligible = list_eligible_nodes(survey.plan.k3s.nodes)
    wanted = min(survey.context.config.k3s.system_replicas or 0, len(eligible))
    if wanted <= 1:
        return
    hosts = _map_hosts(survey.plan)
    has_several_hosts = len({hosts[node.name] for node in eligible}) > 1
    for spread in read_spreads(survey):
        is_crowded = has_several_hosts and len(spread.hosts_by_pod) > 1 and not spread.survives_host_loss
        is_short = len(spread.hosts_by_pod) < wanted
        scale = TRAEFIK.read(survey.list_objects) if spread.group is TRAEFIK_PODS and (is_short or is_crowded) else None
        if scale and scale.is_set_by_owner and (scale.replicas < wanted or is_crowded):
            yield _finding(spread, _suggest_values(max(wanted, scale.replicas)))
        elif is_crowded and spread.group is not SERVICELB_PODS:  # a DaemonSet's pod cannot move
            yield _finding(spread, _suggest_move(spread))


def _map_hosts(plan: Plan) -> dict[str, str]:
    """Return the Proxmox host of each working k3s node. A machine that is not in `.env` is its own host."""
    vms = [facts.vm for facts in plan.all_facts if facts.vm]
    hosts = {node.name: vm.node for vm in vms for node in plan.k3s.nodes_of(vm)}
    working = (node.name for node in plan.k3s.nodes if node.is_ready and node.stopped_at is None)
    return {name: hosts.get(name, name) for name in working}


def _suggest_values(replicas: int) -> Problem:
    return Problem(
        f"{KEY} does not cover Traefik",
        "homelab leaves your HelmChartConfig alone",
        run_hint(
            "Unless Traefik has a volume or uses ACME, which allows only one pod, add this to its valuesContent:",
            *format_traefik_values(replicas).splitlines(),
        ),
    )


def _suggest_move(spread: Spread) -> Problem:
    pod, host = max(spread.hosts_by_pod.items())
    cure = run_hint("To let Kubernetes place one of them again, run:", f"kubectl -n kube-system delete pod {pod}")
    return Problem(f"all ready pods of {spread.group.title} are on the host {host}", cure=cure)


def _finding(spread: Spread, problem: Problem) -> HealthFinding:
    return HealthFinding(HealthKind.SYSTEM_REPLICAS, spread.group.title.lower(), Severity.WARNING, problem)
