"""`homelab upgrade`: upgrades k3s on all nodes of the cluster, servers first, and waits until it is done."""

import argparse
import re

from homelab.cli.common import App
from homelab.cli.options import CommandParser, add_connection_options
from homelab.operations.upgrade import upgrade_cluster


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Back up the cluster, then upgrade k3s on one node at a time. The default target is the latest patch of the "
        "current minor version. Intermediate releases are installed where etcd or Kubernetes requires them. If the "
        "upgrade is interrupted, run it again to resume. To undo it, run `homelab restore --rollback`."
    )
    parser.add_argument(
        "--to",
        type=_parse_target_version,
        metavar="v1.N",
        help="upgrade to this minor version, or to a release such as v1.33.10+k3s1",
    )
    parser.add_argument("--dry-run", action="store_true", help="show the upgrade path and change nothing")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Upgrade k3s, or with --dry-run only list the releases that would be installed."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return upgrade_cluster(context, args.to or "", assume_yes=args.yes)


def _parse_target_version(text: str) -> str:
    """Parse a minor version or a release, with or without the leading v. Raise ArgumentTypeError if it is neither."""
    if not re.fullmatch(r"v?1\.\d+(\.\d+\+k3s\d+)?", text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a minor version such as v1.34 or a release such as v1.33.10+k3s1"
        )
    return f"v{text.removeprefix('v')}"
