"""`homelab restore-volume`: brings one app's files back from a Proxmox backup, or lists what can be restored."""

import argparse
import re

from homelab.cli.common import App
from homelab.cli.options import CommandParser, add_connection_options, parse_path
from homelab.errors import ConfigError, Problem
from homelab.operations.volume_restore import listing, workflow

CLAIM = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9.-]{1,253}")
HOST_PATH = re.compile(r"[\w.-]+:/+[^/\0][^\0]*")


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Bring the files of one volume back from a Proxmox backup, and restart its app. The present files are kept "
        "beside them. Without a claim, list the claims and their backups."
    )
    parser.epilog = (
        "exit codes: 0 success, 1 failure, 2 invalid usage or .env, 4 another run is active, 130 interrupted"
    )
    name_help = "the PersistentVolumeClaim; with --to, also a directory of a VM as VM:/PATH"
    parser.add_argument("name", nargs="?", type=_parse_name, metavar="NAMESPACE/CLAIM", help=name_help)
    from_help = "use this backup, as the list names it, instead of the newest one that has the claim"
    parser.add_argument("--from", dest="backup", default="", metavar="BACKUP", help=from_help)
    to_help = "only copy the old files into this new or empty directory on this computer"
    parser.add_argument("--to", type=parse_path, metavar="DIR", help=to_help)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--dry-run", action="store_true", help="make the checks and show the plan, but change nothing")
    parser.add_argument("--json", action="store_true", help="write the list to stdout as JSON")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """List the volumes, or restore the one that is named."""
    if args.name and args.json:
        raise ConfigError([Problem("--json is only for the list", cure="Leave out either --json or the claim.")])
    if not args.name and (args.backup or args.to):
        raise ConfigError([Problem("--from and --to need a claim", cure="Name it as NAMESPACE/CLAIM.")])

    with app.open_context(is_dry_run=args.dry_run or not args.name) as context:
        if not args.name:
            return listing.run(context)
        return workflow.run(context, workflow.Request(args.name, args.backup, args.to, args.yes))


def _parse_name(text: str) -> str:
    name = text.strip()
    if HOST_PATH.fullmatch(name):
        return name
    if CLAIM.fullmatch(name.lower()):
        return name.lower()
    raise argparse.ArgumentTypeError(f"{text!r} is neither NAMESPACE/CLAIM, such as default/photos, nor VM:/PATH")
