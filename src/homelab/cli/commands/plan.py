"""`homelab plan`: another name for `homelab --dry-run`."""

import argparse

from homelab.cli.commands import run as run_command
from homelab.cli.common import App
from homelab.cli.options import REBUILD_OPTIONS, RUN_OPTIONS, CommandParser, add_shared_options


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Show what a run would do, without changing anything. To preview another command,\n"
        "put `plan` before it, as in `plan create-cluster` or `plan rebuild NAME`."
    )
    parser.epilog = "exit codes: the same as for run; planned changes alone give 0"
    add_shared_options(parser, *RUN_OPTIONS, hidden=("--dry-run", *REBUILD_OPTIONS), takes_names=True)
    parser.set_defaults(dry_run=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Show what a run would do."""
    return run_command.run(args, app)
