"""At the end of a run on a terminal: asks whether to rebuild each VM that runs and does not respond."""

from __future__ import annotations

from homelab import main
from homelab.context import Context
from homelab.context.trust import Questions
from homelab.errors import Problem
from homelab.main import Managers
from homelab.model import Action, NodePlan, Outcome, RunResult
from homelab.model.settings import Operation, VmRequest


def offer_rebuilds(context: Context, result: RunResult) -> None:
    """A yes does what `--replace NAME` does. Nobody is asked where a guard forbids that, nor after one has failed."""
    report = context.report
    questions = Questions(context.report)
    for node in context.config.nodes if questions.can_be_asked else ():
        if node.number not in result.unresponsive or context.journal.interruption.is_requested:
            continue
        asking = context.asking({node.number: VmRequest(Operation.REBUILD)})
        (plan,) = main.make_plan(asking, Managers.create(asking)).nodes
        if plan.action is not Action.REPLACE:
            report.add(Outcome.failed(node.name, problem) for problem in plan.problems)
        elif questions.agreed(_lines(plan, result.unresponsive[node.number]), f"Rebuild {node.vm_name}?"):
            result.drop_failures(node.name)
            if main.reconcile(asking).has_failed(node.name):
                return


def _lines(plan: NodePlan, told: Problem) -> tuple[str, ...]:
    vm = plan.facts.found
    does = "switches it off and gives it a fresh Ubuntu; all its disks stay, the old system disk unplugged"
    if plan.facts.is_half_made:
        does = "deletes it and makes it anew: it was never finished"
    return str(told), f"Its console may show why; on {vm.node}: qm terminal {vm.vmid}", f"A rebuild {does}."
