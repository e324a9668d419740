"""`homelab ssh NAME [COMMAND]`: logs in to a VM with the user's own ssh, or runs a command there."""

import argparse
import sys

from homelab.cli.command_table import RUN, SSH
from homelab.cli.common import App
from homelab.cli.options import VM_NAME_HELP, CommandParser, add_connection_options
from homelab.cli.vm_names import find_named_vm
from homelab.clients.ssh import interactive
from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import HostKey
from homelab.context import Context
from homelab.errors import ExitCode, NodeFailed, run_hint
from homelab.guest.access.known_keys import read_host_key
from homelab.guest.access.login import GuestAccess
from homelab.runtime.home_dir import home
from homelab.runtime.invocation import command


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.usage = "%(prog)s [-h] [OPTIONS] NAME [COMMAND ...]"
    parser.description = (
        "Log in to a VM, or run a command in it. homelab looks up the address, user and host key for you, and does "
        "not change your known_hosts."
    )
    parser.epilog = (
        "exit codes: the exit code of COMMAND, or 1 VM unreachable, 2 invalid settings or usage, 255 ssh failed"
    )
    parser.add_argument("name", metavar="NAME", help=VM_NAME_HELP)
    command_line = parser.add_argument(
        "command", nargs=argparse.REMAINDER, metavar="COMMAND", help="the command to run (default: a login shell)"
    )
    command_line.required = False  # else argparse names it as missing beside NAME
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Log in and return the exit code of ssh. This takes no lock, so it works during a run."""
    app.report.is_quiet = not sys.stderr.isatty()  # a script gets only what the command prints
    with app.use_config() as settings:
        with app.connect(settings, is_dry_run=True) as opened:
            machine, key = _find_endpoint(opened, args.name)
        try:
            return interactive.run(machine, key, args.command, home())
        except KeyboardInterrupt:
            return ExitCode.INTERRUPTED


def _find_endpoint(opened: Context, name: str) -> tuple[SshTarget, HostKey]:
    """Log in with the same checks as a run, and return the VM's endpoint and host key. May raise Failed."""
    facts = find_named_vm(opened, SSH, name)
    node = facts.config
    vm = facts.vm
    if vm is None:
        raise NodeFailed(
            f"{node.label} has no VM", facts.reason, run_hint("To create it, run:", command(RUN, node.label))
        )
    if not vm.is_running:
        cure = run_hint("To see how homelab would repair it, run:", command("plan", node.label))
        raise NodeFailed(f"{vm.title} is not running", f"it is {vm.status.qmpstatus}", cure)
    with opened.report.at_work(node.label):
        shell = GuestAccess(opened).connect(node, vm)
        return shell.machine, read_host_key(shell, vm)
