"""`delete-vm NAME` or `delete-vm NODE VMID`, also scripts/delete_vm.py: the manual override that deletes one VM."""

import argparse

from homelab.cli.command_table import DELETE_VM
from homelab.cli.common import App
from homelab.cli.options import VM_NAME_HELP, CommandParser, add_connection_options
from homelab.cli.vm_names import find_named_vm
from homelab.context import Context
from homelab.context.prompts import Prompter
from homelab.errors import CannotBegin, NodeFailed, run_hint
from homelab.model.settings import RequestByName, is_address
from homelab.operations.delete_vm import DeletionRequest, delete
from homelab.runtime.invocation import command


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Remove one VM from the k3s cluster, then delete it with its disks."
    parser.epilog = (
        "exit codes: 0 deleted, 1 failed or refused, 2 invalid settings or usage, 3 VM not found, "
        "4 another run is in progress, 130 interrupted"
    )
    parser.add_argument("name", metavar="NAME", help=VM_NAME_HELP)
    parser.add_argument(
        "vm", nargs="?", metavar="VMID", help="if NAME is a Proxmox node: any VM on it, even one that is not in .env"
    )
    parser.add_argument("--yes", action="store_true", help="skip the confirmation")
    parser.add_argument(
        "--force",
        action="store_true",
        help="allow a VM with additional disks or not created by homelab; protection and locks still apply",
    )
    parser.add_argument(
        "--allow-data-loss",
        action="append",
        default=[],
        metavar="NAME",
        help="accept the loss of the k3s volumes that exist only on this VM",
    )
    add_connection_options(parser)
    parser.parse_argv = parser.parse_intermixed_args


def run(args: argparse.Namespace, app: App) -> int:
    """Delete the VM. The help text lists the exit codes."""
    # The VMID of the VM to delete needs no block in .env, so it is not resolved like the other names.
    names = tuple(name for name in args.allow_data_loss if not (name == args.vm and name.isdecimal()))
    with app.open_context(RequestByName(data_loss=names)) as context:
        host, vmid, name = _select_vm(context, args, will_prompt=not args.yes and Prompter(app.report).can_confirm)
        request = DeletionRequest(
            host, vmid, name, is_forced=args.force, accepts_data_loss=str(vmid) in args.allow_data_loss
        )
        return delete(context, request, is_confirmed=args.yes)


def _select_vm(context: Context, args: argparse.Namespace, *, will_prompt: bool) -> tuple[str, int | None, str]:
    """Return the Proxmox node, VMID and name that the command line refers to. The VMID is None if there is no VM.

    A node name alone is accepted only if the user will be prompted. In a script, it could come from `$NODE $VMID` with
    an empty VMID.
    """
    if args.vm is not None:
        host = _find_host(context, args.name)
        if args.vm.isdecimal():
            return host, int(args.vm), args.vm
        facts = find_named_vm(context, DELETE_VM, args.vm)
    else:
        facts = find_named_vm(context, DELETE_VM, args.name)
        node = facts.config
        host = node.name
        if not will_prompt and args.name.lower() != node.vm_name and not args.name.isdecimal():
            why = f"{args.name} is a Proxmox node, and deleting a VM without confirmation requires the VM's own name"
            cure = run_hint("To delete the node's VM, run:", command(DELETE_VM, node.vm_name, "--yes"))
            raise CannotBegin("nothing was deleted", why, cure)
    return host, facts.vm.vmid if facts.vm else None, facts.config.vm_name


def _find_host(context: Context, name: str) -> str:
    """Return the Proxmox name of the node with this name or address. It needs no block in .env."""
    short_name = name if is_address(name) else name.partition(".")[0].lower()
    hosts = context.cluster.members if context.cluster else ()
    matching_names = {host.name for host in hosts if short_name in (host.name.lower(), host.address)}
    for node in context.config.hosts:
        if name in (node.name, node.host) or node.name in matching_names:
            return node.name
    if problem := next((node.problems[0] for node in context.config.dropped if name == node.name), None):
        raise NodeFailed(problem.what, problem.why, problem.cure)
    if matching_names:
        return min(matching_names)
    names = ", ".join(node.name for node in context.config.hosts)
    raise NodeFailed(
        f"{name} is not a node of this Proxmox cluster", f"the nodes in .env are {names}", "Use one of these names."
    )
