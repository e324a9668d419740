"""`homelab undo NAME`: boots a VM from the system disk that it had before its last rebuild."""

from __future__ import annotations

import argparse

from homelab.cli.commands.run.command import run_workflow
from homelab.cli.common import App, Ask, prompt_yes_no
from homelab.cli.options import VM_NAME_HELP, CommandParser, add_connection_options
from homelab.context import Context
from homelab.errors import ExitCode
from homelab.main import Managers, make_plan
from homelab.model import Action, NodePlan
from homelab.model.settings import RequestByName
from homelab.planning.data_disk import is_in_use
from homelab.state import vm_notes
from homelab.state.vm_notes import format_time
from homelab.vm_manager.rebuild import os_changes


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Have a VM boot again from the system disk that it had before."
    parser.add_argument("name", metavar="NAME", help=VM_NAME_HELP)
    parser.add_argument("--yes", action="store_true", help="do not ask")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Ask for confirmation, then run the workflow for this VM alone."""
    with app.open_context(RequestByName(undone=(args.name,))) as context:
        if not args.yes and not _confirm_undo(context, app.ask):
            app.report.say("nothing was changed")
            return ExitCode.FAILED
        return run_workflow(context)


def _confirm_undo(context: Context, ask: Ask | None) -> bool:
    """Print what would be rolled back and prompt for confirmation. Return True at once if nothing would change."""
    managers = Managers.create(context)
    k3s = managers.k3s
    plan = make_plan(context, managers)
    node = next((node for node in plan.nodes if node.action is Action.UNDO), None)
    if node is None:
        return True  # the run reports why
    context.report.say(_describe_undo(node))
    for line in os_changes.preview(context, k3s, node):
        context.report.say(f"  {line}")
    return prompt_yes_no("Go on?", ask)


def _describe_undo(node: NodePlan) -> str:
    vm = node.facts.found
    previous = vm_notes.read(vm.config).previous_system
    since = format_time(previous.replaced_at) if previous else "then"
    scope = "outside of k3s and its volumes," if is_in_use(vm.config) else "in volumes of k3s too,"
    return (
        f"{node.facts.vm_title} boots from the disk that it had until {since}. What was written since, {scope} "
        "stays on its present disk, which it keeps: the same command brings that back."
    )
