"""Offers to rebuild each running but unresponsive VM at the end of an interactive run."""

from homelab import main
from homelab.context import Context
from homelab.context.prompts import Prompter
from homelab.errors import Problem
from homelab.main import Managers
from homelab.model import Action, NodePlan, Outcome, RunResult
from homelab.model.settings import Operation, VmRequest


def offer_rebuilds(context: Context, result: RunResult) -> None:
    """Prompt for each unresponsive VM, and rebuild it as `--replace NAME` would if the user agrees.

    Do not prompt for a VM whose rebuild a guard forbids. Stop after the first rebuild that fails.
    """
    report = context.report
    questions = Prompter(context.report)
    if not questions.can_prompt:
        return
    for node in context.config.nodes:
        if node.number not in result.unresponsive or context.journal.interruption.is_requested:
            continue
        rebuild_context = context.asking({node.number: VmRequest(Operation.REBUILD)})
        (plan,) = main.make_plan(rebuild_context, Managers.create(rebuild_context)).nodes
        if plan.action is not Action.REPLACE:
            report.add(Outcome.failed(node.label, problem) for problem in plan.problems)
        elif questions.agreed(_describe_rebuild(plan, result.unresponsive[node.number]), f"Rebuild {node.vm_name}?"):
            result.drop_failures(node.label)
            if main.reconcile(rebuild_context).has_failed(node.label):
                return


def _describe_rebuild(plan: NodePlan, problem: Problem) -> tuple[str, ...]:
    vm = plan.facts.found
    effect = "powers the VM off and installs a fresh Ubuntu. All disks are kept, and the old OS disk is detached"
    if plan.facts.is_half_made:
        effect = "deletes the VM and creates it again, because it was never finished"
    return (
        str(problem),
        f"Its console may show the cause. On {vm.node}, run: qm terminal {vm.vmid}",
        f"A rebuild {effect}.",
    )
