"""`homelab version`: prints the version, as --version does."""

import argparse

from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.errors import ExitCode
from homelab.runtime.invocation import version


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text of the command."""
    parser.description = "Print the version of homelab."


def run(args: argparse.Namespace, app: App) -> int:  # noqa: ARG001
    """Print the version."""
    app.report.say(f"homelab {version()}")
    return ExitCode.OK
