"""`homelab data-disk NAME`: gives a VM a disk of its own for its k3s data, while it goes on running."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from homelab import cli
from homelab import main as run
from homelab.clock import Clock
from homelab.commands.starting import exit_code_with_vms
from homelab.settings import RequestByName


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None, prog: str = "homelab data-disk") -> int:
    """Run for this VM alone; returns the exit code of a run."""
    return exit_code_with_vms(
        lambda: parse_arguments(argv, prog),
        lambda context, _: run.run(context),
        clock,
        lambda given: RequestByName(moved=(given.name,), data_storage=given.storage),
    )


def parse_arguments(argv: Sequence[str] | None, prog: str = "homelab data-disk") -> argparse.Namespace:
    """Parse the command line. Raises SystemExit as argparse does."""
    parser = argparse.ArgumentParser(
        prog=prog,
        description="Give a VM that runs a disk of its own for its k3s data, with its volumes: on a new system it then "
        "goes on as the same member. k3s stops only while the last changes are copied.",
    )
    parser.add_argument("name", metavar="NAME", help=cli.VM_NAME)
    parser.add_argument("--storage", default="", metavar="NAME", help="put the disk there, not beside the VM's")
    cli.add_usual_options(parser)
    return parser.parse_args(argv)
