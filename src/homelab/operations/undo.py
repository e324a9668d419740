"""Boots a VM from the OS disk that it had before its last rebuild."""

from homelab.context import Context
from homelab.context.prompts import Prompter, Question
from homelab.errors import ExitCode
from homelab.main import Managers, make_plan
from homelab.model import Action, NodePlan
from homelab.operations.run import run_workflow
from homelab.planning.data_disk import is_in_use
from homelab.state import vm_notes
from homelab.state.vm_notes import format_time
from homelab.vm_manager.rebuild import os_changes


def undo_rebuild(context: Context, *, is_confirmed: bool) -> int:
    if not is_confirmed and not _confirm_undo(context):
        context.report.say("Nothing was changed.")
        return ExitCode.FAILED
    return run_workflow(context)


def _confirm_undo(context: Context) -> bool:
    """Print what would be rolled back and prompt for confirmation. Return True at once if nothing would change."""
    managers = Managers.create(context)
    k3s = managers.k3s
    plan = make_plan(context, managers)
    node = next((node for node in plan.nodes if node.action is Action.UNDO), None)
    if node is None:
        return True  # the run reports why
    context.report.say_cure(_describe_undo(node), indent="")
    for line in os_changes.preview(context, k3s, node):
        context.report.say_cure(str(line))
    return Prompter(context.report).confirm(Question("Roll back?"))


def _describe_undo(node: NodePlan) -> str:
    vm = node.facts.found
    previous = vm_notes.read(vm.config).previous_system
    until = format_time(previous.replaced_at) if previous else "its last rebuild"
    scope = "except k3s data and volumes" if is_in_use(vm.config) else "including k3s volumes"
    return (
        f"{node.facts.vm_title} will boot from the OS disk that it had until {until}. Everything written since then, "
        f"{scope}, stays on the current disk. That disk is kept, and running undo again switches back to it."
    )
