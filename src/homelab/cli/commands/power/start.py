"""`homelab start`: starts stopped or paused VMs, and never rebuilds one."""

import argparse

from homelab.cli.commands.power.arguments import add_power_arguments
from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.operations.power.start import start_vms


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    description = (
        "Start stopped or paused VMs, wait until they are Ready, and uncordon those\n"
        "that `stop` drained. This command never rebuilds a VM."
    )
    add_power_arguments(parser, description, "start the whole cluster, servers first", can_ask=False)


def run(args: argparse.Namespace, app: App) -> int:
    """Start the named VMs, or all of them."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return start_vms(context, args.node)
