"""`homelab restart`: restarts VMs one at a time."""

import argparse

from homelab.cli.commands.power.arguments import add_power_arguments
from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.operations.power.restart import restart_vms


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    description = (
        "Drain and restart VMs, one at a time. A restart keeps every disk, and applies\n"
        "the changes that are waiting for one."
    )
    add_power_arguments(parser, description, "restart all VMs")


def run(args: argparse.Namespace, app: App) -> int:
    """Restart the named VMs, or all of them."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return restart_vms(context, args.node, assume_yes=args.yes)
