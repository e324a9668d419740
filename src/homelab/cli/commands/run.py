"""`homelab run`, the default command: gives every block in `.env` a healthy VM in the k3s cluster."""

import argparse

from homelab.cli.common import App
from homelab.cli.options import RUN_EXIT_CODES, RUN_OPTIONS, CommandParser, add_shared_options, read_request
from homelab.operations.run import run_and_notify

_SETTINGS = """\
Settings are read from the file named by --env or HOMELAB_ENV. Otherwise homelab
uses the first .env that it finds in these directories: src/homelab and the
project root (only in a clone of the project), the current directory, and
~/.config/homelab. Environment variables override the file. To see all settings,
run `homelab init --example`."""


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Create, start or rebuild the VMs in .env as needed, and join them to the k3s\n"
        "cluster. Healthy VMs are not rebuilt, so you can run this at any time.\n"
        "If a change in .env restarts k3s or a VM, it asks or counts down first.\n"
        "This is the default command: `run` is optional unless a NAME follows."
    )
    parser.epilog = (
        f"{RUN_EXIT_CODES}\n\ncreate-cluster, undo, data-disk and renew use the same exit codes.\n\n{_SETTINGS}"
    )
    add_shared_options(parser, *RUN_OPTIONS, "--dry-run", "--yes", takes_names=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Start a run, or with --dry-run show its plan."""
    app.report.is_dry_run = args.dry_run
    app.report.is_cron = args.cron and not args.dry_run
    use_config = app.use_config(read_request(args))
    return run_and_notify(use_config, args.env, app.via, app.report, app.clock, is_confirmed=args.yes)
