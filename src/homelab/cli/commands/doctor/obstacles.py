"""Lists what a repair, an upgrade or a rollback would refuse in the VMs that another tool has built. Read-only."""

from collections.abc import Iterator, Sequence

from homelab.clients.ssh.retry import no_retries
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.guest.access.qemu_agent import is_agent_silent
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.kube_vip import find_kube_vip_obstacle, list_virtual_ip_warnings
from homelab.k3s_manager.service.obstacles import list_obstacles
from homelab.model import Finding, K3sFacts, NodeFacts, Plan, Severity
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.vm_manager.preflight.own_address import find_address_obstacle


def find_obstacles(context: Context, k3s: K3sManager, plan: Plan) -> list[Finding]:
    """Return the obstacles, so that the owner does not first meet them during a repair. This logs in to such VMs."""
    findings = [Finding("", problem, Severity.WARNING) for problem in list_virtual_ip_warnings(plan.k3s)]
    working = [node.facts for node in plan.nodes if _is_working(node.facts, plan.k3s)]
    foreign = [node for node in working if node.is_adopted or not node.found.is_ours]
    with ThreadPool() as pool:
        for of_vm in pool.map(lambda node_facts: list(_examine(context, k3s, node_facts, plan.k3s)), foreign):
            findings += of_vm
    return findings + _find_missing_agents(context, working, foreign)


def _find_missing_agents(context: Context, working: Sequence[NodeFacts], foreign: Sequence[NodeFacts]) -> list[Finding]:
    """Return the same warning for each VM without a guest agent, so that it is shown once."""
    disabled = [node for node in working if not node.found.config.has_agent_enabled]  # a rebuild keeps `agent: 0`
    lacking = disabled + [node for node in foreign if node not in disabled and is_agent_silent(context.pve, node.found)]
    names = [node.config.vm_name for node in lacking]
    cure = run_hint(
        "To add the guest agent, run:",
        *(command("ssh", name, "'sudo apt-get update && sudo apt-get install -y qemu-guest-agent'") for name in names),
        *(f"{context.pve.ssh_command(node.found.node)} qm set {node.found.vmid} --agent 1" for node in disabled),
        command("restart", *names),
    )
    problem = Problem("the schedule cannot restart a hung VM that has no guest agent", "", cure)
    return [Finding(node.label, problem, Severity.WARNING) for node in lacking]


def _is_working(node_facts: NodeFacts, k3s_facts: K3sFacts) -> bool:
    vm = node_facts.vm
    if vm is None or not node_facts.config.is_enabled:
        return False
    return vm.is_running and k3s_facts.has_ready(vm)  # otherwise its cause says what prevents its repair


def _examine(context: Context, k3s: K3sManager, node_facts: NodeFacts, k3s_facts: K3sFacts) -> Iterator[Finding]:
    block = node_facts.config
    problems = [find_address_obstacle(context, node_facts, k3s_facts)]
    try:
        problems.append(find_kube_vip_obstacle(k3s, node_facts, k3s_facts))
        with no_retries():
            shell = k3s.guests.connect_once(block, node_facts.found)
            problems += list_obstacles(shell, block.vm_name, context.config.k3s.install_url)
    except Failed as error:
        unknown = Problem(f"cannot check how k3s is installed in {block.vm_name}", str(error), error.cure)
        yield Finding(node_facts.label, unknown, Severity.UNKNOWN)

    yield from (Finding(node_facts.label, problem, Severity.WARNING) for problem in problems if problem)
