"""Lists what a rebuild, an upgrade or a rollback would refuse in the VMs that another tool has built. Read-only."""

from collections.abc import Iterator

from homelab.clients.ssh.retry import no_retries
from homelab.context import Context
from homelab.errors import Failed, Problem, or_none
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.kube_vip import find_kube_vip_obstacle, list_virtual_ip_warnings
from homelab.k3s_manager.service.obstacles import list_obstacles
from homelab.model import Finding, K3sFacts, NodeFacts, Plan, Severity
from homelab.runtime.thread_pool import ThreadPool
from homelab.vm_manager.preflight.own_address import find_address_obstacle
from homelab.vm_manager.preflight.vm_config import find_formatting_obstacle


def find_obstacles(context: Context, k3s: K3sManager, plan: Plan) -> list[Finding]:
    """Return the obstacles, so that the owner does not first meet them during a repair. This logs in to such VMs."""
    findings = [Finding("", problem, Severity.WARNING) for problem in list_virtual_ip_warnings(plan.k3s)]
    foreign = [node.facts for node in plan.nodes if _is_working_and_foreign(node.facts, plan.k3s)]
    with ThreadPool() as pool:
        for of_vm in pool.map(lambda node_facts: list(_examine(context, k3s, node_facts, plan.k3s)), foreign):
            findings += of_vm
    return findings


def _is_working_and_foreign(node_facts: NodeFacts, k3s_facts: K3sFacts) -> bool:
    vm = node_facts.vm
    if vm is None or not node_facts.config.is_enabled:
        return False
    if not (vm.is_running and k3s_facts.has_ready(vm)):  # its cause says what prevents its repair
        return False
    return node_facts.is_adopted or not vm.is_ours


def _examine(context: Context, k3s: K3sManager, node_facts: NodeFacts, k3s_facts: K3sFacts) -> Iterator[Finding]:
    block = node_facts.config
    problems = [
        find_address_obstacle(context, node_facts, k3s_facts),
        or_none(lambda: find_formatting_obstacle(context.pve, node_facts.found)),  # a preflight check reports a failure
    ]
    try:
        problems.append(find_kube_vip_obstacle(k3s, node_facts, k3s_facts))
        with no_retries():
            shell = k3s.guests.connect_once(block, node_facts.found)
            problems += list_obstacles(shell, block.vm_name, context.config.k3s.install_url)
    except Failed as error:
        unknown = Problem(f"cannot check how k3s is installed in {block.vm_name}", str(error), error.cure)
        yield Finding(node_facts.label, unknown, Severity.UNKNOWN)

    yield from (Finding(node_facts.label, problem, Severity.WARNING) for problem in problems if problem)
