"""`homelab ssh NAME [COMMAND]`: logs in to a VM with the user's own ssh, or runs a command there."""

from __future__ import annotations

import argparse
import sys

from homelab import context
from homelab.cli.command_table import RUN, SSH
from homelab.cli.common import App
from homelab.cli.options import VM_NAME_HELP, CommandParser, add_connection_options
from homelab.cli.vm_names import find_named_vm
from homelab.clients.ssh import interactive
from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import HostKey
from homelab.config.files import home
from homelab.errors import ExitCode, Misunderstood, NodeFailed
from homelab.guest.login import HOST_KEY_FILE, GuestAccess
from homelab.runtime.invocation import command


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.usage = "%(prog)s [-h] [OPTIONS] NAME [COMMAND ...]"
    parser.description = (
        "Log in to a VM, or run a command there. Its address, user and host key are found as by a run; "
        "your known_hosts is not changed."
    )
    parser.epilog = "exit codes: that of COMMAND; 1 the VM is not reached, 2 wrong usage or .env, 255 ssh failed"
    parser.add_argument("name", metavar="NAME", help=VM_NAME_HELP)
    command_line = parser.add_argument("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="as for ssh")
    command_line.required = False  # else argparse names it as missing beside NAME
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Log in and return the exit code of ssh. This takes no lock, so it works during a run."""
    app.report.is_quiet = not sys.stderr.isatty()  # a script gets only what the command prints
    with app.use_config() as settings:
        with context.opened(settings, app.via, app.report, app.clock, is_dry_run=True) as opened:
            machine, key = _find_endpoint(opened, args.name)
        try:
            return interactive.run(machine, key, args.command, home())
        except KeyboardInterrupt:
            return ExitCode.INTERRUPTED


def _find_endpoint(opened: context.Context, name: str) -> tuple[SshTarget, HostKey]:
    """Log in with the same checks as a run, and return the VM's endpoint and host key. May raise HomelabError."""
    facts = find_named_vm(opened, SSH, name)
    node = facts.config
    vm = facts.vm
    if vm is None:
        raise NodeFailed(f"{node.name} has no VM", facts.reason, f"this makes it: {command(RUN, node.name)}")
    if not vm.is_running:
        cure = f"{command('plan', node.name)} shows what a run would do about it"
        raise NodeFailed(f"{vm.title} does not run", f"it is {vm.status.qmpstatus}", cure)
    with opened.report.at_work(node.name):
        shell = GuestAccess(opened).connect(node, vm)
        result = shell.run(["cat", HOST_KEY_FILE])
    try:
        return shell.machine, HostKey.parse(result.stdout)
    except ValueError as error:
        why = result.stderr.strip() or f"{HOST_KEY_FILE} holds no key"
        raise Misunderstood(f"{vm.title}: its SSH host key cannot be read", why, shell.login) from error
