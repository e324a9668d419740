"""Says how to replace a VM that was given up with its dead host."""

from collections.abc import Iterator

from homelab.context import Context
from homelab.errors import join_hints, run_hint
from homelab.health_checker.hosts import dead_hosts
from homelab.model import Action, NodePlan, Plan
from homelab.model.assessment import Cause, CauseKind
from homelab.model.health import HealthKind
from homelab.runtime.invocation import command
from homelab.state import abandoned_vms


def describe_unreplaced(context: Context, plan: Plan) -> Iterator[Cause]:
    """Yield the one cause of each VM that was given up with its host, unless an outage has to be cured first."""
    if plan.k3s.failed_to_answer or not (context.pve.abandoned and context.cluster and context.cluster.is_quorate):
        return

    dead_host_of = {record.name: record.node for record in abandoned_vms.load(context.state_dir)}
    # With an even number of servers, the warning about redundancy is only a symptom of the missing VM.
    lacks_server = len(plan.k3s.voters) % 2 == 0
    redundancy = context.result.health.of_kind(HealthKind.REDUNDANCY) if lacks_server else ()
    symptom = next((finding.problem for finding in redundancy), None)

    for node in plan.nodes:
        host = dead_host_of.get(node.config.vm_name)
        if host and node.facts.vm is None and (cure := _suggest_replacement(context, node, host)):
            text = f"{node.config.vm_name} was given up with {host}, and has no replacement yet."
            yield Cause(CauseKind.VM_GIVEN_UP, (node.config.vm_name,), text, cure, (node.label,), warning=symptom)


def _suggest_replacement(context: Context, node_plan: NodePlan, host: str) -> str:
    """Return the next step towards a replacement, or "" if something else prevents one."""
    block = node_plan.config
    if node_plan.action is Action.CREATE:
        return run_hint(f"To create an empty one on {block.pve_host}, run:", command("run", block.vm_name))
    spare = dead_hosts.choose_spare_host(context) if block.pve_host == host and context.is_offline(host) else None
    if spare is None:
        return ""
    return join_hints(
        dead_hosts.suggest_place(block, spare.name),
        f"To do without this VM, set {block.key('NODE_ENABLED')}=0 in .env." if block.is_enabled else "",
        f"Keep {host} off the network until it is reinstalled.",
    )
