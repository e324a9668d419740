"""`homelab data-disk NAME`: gives a VM a disk of its own for its k3s data, while it goes on running."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from homelab.cli import backup_status
from homelab.cli.commands.run.command import run
from homelab.cli.common import exit_code_with_vms
from homelab.cli.parser import VM_NAME, add_usual_options
from homelab.context import Context
from homelab.main import Managers
from homelab.model.settings import RequestByName
from homelab.planning.data_disk import is_in_use
from homelab.runtime.clock import Clock


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None, prog: str = "homelab data-disk") -> int:
    """Run for this VM alone; returns the exit code of a run."""
    return exit_code_with_vms(
        lambda: parse_arguments(argv, prog),
        lambda context, _: _move(context),
        clock,
        lambda given: RequestByName(moved=(given.name,), data_storage=given.storage),
    )


def _move(context: Context) -> int:
    found = Managers.create(context).health.observe().nodes
    named = [node.vm for node in found if node.vm and node.config.number in context.config.request.moved]
    if vms := [vm for vm in named if vm.is_running and not is_in_use(vm.config)]:
        away = "The apps in this VM are away for about a minute, after the copy"
        backup_status.announce(context, vms, away, "if the copy fails, k3s goes on with its data on the system disk")
    return run(context)


def parse_arguments(argv: Sequence[str] | None, prog: str = "homelab data-disk") -> argparse.Namespace:
    """Parse the command line. Raises SystemExit as argparse does."""
    parser = argparse.ArgumentParser(
        prog=prog,
        description="Give a VM that runs a disk of its own for its k3s data, with its volumes: on a new system it then "
        "goes on as the same member. k3s stops only while the last changes are copied.",
    )
    parser.add_argument("name", metavar="NAME", help=VM_NAME)
    parser.add_argument("--storage", default="", metavar="NAME", help="put the disk there, not beside the VM's")
    add_usual_options(parser)
    return parser.parse_args(argv)
