"""The arguments that `stop`, `start` and `restart` share."""

import argparse
from collections.abc import Sequence

from homelab.cli.options import TASK_EXIT_CODES, CommandParser, add_shared_options


def add_power_arguments(parser: CommandParser, description: str, all_help: str, *, can_ask: bool = True) -> None:
    """Declare the help text, the names and the options. `args.node` has the names, and is empty with --all."""
    parser.add_argument("--all", action="store_true", help=all_help)
    listed = ("--dry-run", "--yes") if can_ask else ("--dry-run",)
    add_shared_options(parser, *listed, hidden=("--node", "--yes"), takes_names=True)
    parser.usage = f"%(prog)s {parser.command} [-h] [OPTIONS] (NAME ... | --all)"
    parser.description = f"{description}\n\nNAME is a VM name, a VMID, or a host, which stands for all of its VMs."
    parser.epilog = TASK_EXIT_CODES
    parse_options = parser.parse_argv

    def parse(argv: Sequence[str]) -> argparse.Namespace:
        args = parse_options(argv)
        if args.all == bool(args.node):
            parser.error(f"{parser.command} needs either the name of a VM or host, or --all")
        return args

    parser.parse_argv = parse
