"""Reports servers that are down as one cause, instead of a failure for each VM that needs them. Pure."""

from collections.abc import Iterator

from homelab.model import Facts, Outcome, OutcomeKind, RunResult, Status
from homelab.planning.downtime import is_k3s_down_without, is_server


def revise_consequences(result: RunResult) -> Iterator[tuple[Outcome, Outcome]]:
    """Yield each failure that only follows from such servers, with the outcome that replaces it.

    It is no failure if a server has its own. Otherwise it stays one, because the exit code depends on it.
    """
    plan = result.plan
    if plan is None or plan.k3s.problem is None:
        return
    consequences = [outcome for outcome in result.outcomes if outcome.kind is OutcomeKind.K3S_UNREACHABLE]
    failed = {one.node for one in result.outcomes if one.status is Status.FAILED and one not in consequences}
    servers = [
        node
        for node in plan.all_facts
        if is_server(node, plan.k3s)
        and (node.label in failed or node.is_hung or (node.is_down and node.config.number not in result.running))
    ]
    offline = [node for node in plan.all_facts if node.name in plan.k3s.offline_hosts and node.label in failed]
    if not (offline or is_k3s_down_without(servers, Facts(plan.all_facts, plan.k3s))):
        return
    names = ", ".join(node.config.vm_name for node in servers)
    why = plan.k3s.problem.why if offline else f"k3s is down without {names}"
    vms = {vm.label: vm for vm in plan.nodes}
    for outcome in consequences:
        what = vms[outcome.node].unknown_membership
        if offline or any(node.label in failed for node in servers):
            yield outcome, Outcome(outcome.node, Status.SKIPPED, what, why)
        else:
            yield outcome, Outcome.failed(outcome.node, plan.k3s.problem._replace(what=what))
