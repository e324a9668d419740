"""`homelab forget-cluster`: removes the k3s cluster from the local state and from the notes and tags of its VMs."""

import argparse

from homelab.cli.common import App
from homelab.cli.options import TASK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.operations.forget_cluster import forget_cluster


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Forget the k3s cluster that homelab remembers, after you have replaced or\n"
        "abandoned it. The next run uses whichever cluster responds."
    )
    parser.epilog = TASK_EXIT_CODES
    add_shared_options(parser, "--yes")


def run(args: argparse.Namespace, app: App) -> int:
    """Forget the remembered cluster."""
    with app.open_context(read_request(args)) as context:
        return forget_cluster(context, assume_yes=args.yes)
