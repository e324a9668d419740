"""`homelab data-disk NAME`: moves a VM's k3s data to a separate disk while the VM keeps running."""

from __future__ import annotations

import argparse

from homelab.cli import backup_status
from homelab.cli.commands.run.command import run_workflow
from homelab.cli.common import App
from homelab.cli.options import VM_NAME_HELP, CommandParser, add_connection_options
from homelab.context import Context
from homelab.main import Managers
from homelab.model.settings import RequestByName
from homelab.planning.data_disk import is_in_use


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Give a VM that runs a disk of its own for its k3s data, with its volumes: on a new system it then "
        "goes on as the same member. k3s stops only while the last changes are copied."
    )
    parser.add_argument("name", metavar="NAME", help=VM_NAME_HELP)
    parser.add_argument("--storage", default="", metavar="NAME", help="put the disk there, not beside the VM's")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Run the workflow for this VM alone, moving its k3s data to a new disk."""
    with app.open_context(RequestByName(moved=(args.name,), data_storage=args.storage)) as context:
        return _move_to_data_disk(context)


def _move_to_data_disk(context: Context) -> int:
    nodes = Managers.create(context).health.observe().nodes
    named_vms = [node.vm for node in nodes if node.vm and node.config.number in context.config.request.vms]
    if vms := [vm for vm in named_vms if vm.is_running and not is_in_use(vm.config)]:
        downtime = "The apps in this VM are away for about a minute, after the copy"
        backup_status.announce_downtime(
            context, vms, downtime, "if the copy fails, k3s goes on with its data on the system disk"
        )
    return run_workflow(context)
