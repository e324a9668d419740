"""What a run does for a VM whose restart was interrupted, or that is running again after `stop`."""

from homelab.context import Context
from homelab.errors import HomelabError
from homelab.k3s_manager import K3sManager
from homelab.model import Action, NodePlan, Outcome, Status, VmFacts
from homelab.state.journal import CORDONED
from homelab.vm_manager.downtime import VmDowntime
from homelab.vm_manager.restart import VmRestarter


def prepare(context: Context, k3s: K3sManager, node: NodePlan) -> NodePlan:
    """Give the VM settings that work, and return its plan for the rest of the run. Raises HomelabError."""
    steps = VmDowntime(context, k3s, node.config, node.facts.found)
    VmRestarter(context, k3s).settle(steps)
    record = steps.record
    if record and record.owns_cordon:  # the cordon may be from another machine, and must not count as the user's
        context.journal.note(CORDONED, uuid=steps.vm.config.uuid)
    node = node._replace(facts=node.facts._replace(vm=steps.vm))
    if steps.vm.is_running:
        return node._replace(action=Action.KEEP)
    if record and record.is_stop:  # its shutdown was still in progress
        return node._replace(action=Action.NOTHING, reason="stopped on purpose")
    return node._replace(action=Action.START)


def conclude(context: Context, k3s: K3sManager, node: NodePlan, vm: VmFacts) -> list[Outcome]:
    """Remove the record of the downtime with its cordon and tag, and return the outcome."""
    steps = VmDowntime(context, k3s, node.config, vm)
    has_failed = context.result.has_failed(node.label)
    outcome = Outcome(node.label, Status.CHANGED, f"{node.config.vm_name} is back in service")
    try:
        steps.end()
    except HomelabError as error:
        outcome = Outcome.failed(node.label, error.problem._replace(cure=error.cure or "Run again."))
    return [] if has_failed else [outcome]
