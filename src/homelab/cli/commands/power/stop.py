"""`homelab stop`: drains VMs and shuts them down until they are started again."""

import argparse

from homelab.cli.commands.power.arguments import add_power_arguments
from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.operations.power.stop import stop_vms


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    description = (
        "Drain VMs and shut them down, for example before you reboot their host.\n"
        "No run starts or rebuilds them until they are running again."
    )
    add_power_arguments(parser, description, "shut down the whole cluster, without draining")


def run(args: argparse.Namespace, app: App) -> int:
    """Stop the named VMs, or all of them."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return stop_vms(context, args.node, assume_yes=args.yes)
