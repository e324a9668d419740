"""`homelab upgrade`: upgrades k3s on all nodes of the cluster, servers first, and waits until it is done."""

from __future__ import annotations

import argparse
import re

from homelab.cli import backup_status
from homelab.cli.common import App, Ask, prompt_yes_no
from homelab.cli.options import CommandParser, add_connection_options
from homelab.context import Context
from homelab.errors import ExitCode, HomelabError, NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.cluster.versions import can_roll_back, minor_version_of
from homelab.k3s_manager.upgrade.removed_flags import unchecked_minor_versions
from homelab.k3s_manager.upgrade.workflow import Upgrader
from homelab.main import Managers
from homelab.model import K3sFacts
from homelab.runtime.clock import Clock
from homelab.runtime.invocation import command


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Bring a newer k3s to all members of the cluster, one after the other: by default the newest patch "
        "of the present line, by way of any release that etcd needs. If it is broken off, the same command goes on."
    )
    parser.add_argument(
        "--to", type=_parse_target_version, metavar="v1.N", help="the newest of this line, or a release: v1.33.10+k3s1"
    )
    parser.add_argument("--dry-run", action="store_true", help="show by which releases it would go, and change nothing")
    parser.add_argument("--yes", action="store_true", help="do not ask about members outside of the VMs")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Upgrade k3s, or with --dry-run only list the releases that would be installed."""
    with app.open_context(is_dry_run=args.dry_run) as context:
        return _upgrade(context, app.clock, args, app.ask)


def _upgrade(context: Context, clock: Clock, args: argparse.Namespace, ask: Ask | None) -> int:
    report = context.report
    k3s = K3sManager(context)
    report.resumed_by = command(f"upgrade --to {args.to}" if args.to else "upgrade")
    facts = Managers.create(context, k3s).health.observe()
    if not facts.k3s.is_wanted:
        raise NodeFailed("there is no k3s cluster to upgrade", "K3S_EXISTING_NODE_IP is not set", "set it to a server")
    if facts.k3s.problem:
        raise HomelabError(*facts.k3s.problem)
    upgrader = Upgrader(context, (k3s.servers, k3s.joining, k3s.members), facts.nodes, clock)
    plan = upgrader.plan(args.to or "")
    running = min((node.version for node in facts.k3s.nodes), key=parse_version)
    if plan.stops:
        report.say(" -> ".join((running, *plan.stops)))
    else:
        report.say(f"all members have k3s {plan.goal}")
    if plan.newer:
        report.say(f"newer still is {plan.newer}: {command(f'upgrade --to {minor_version_of(plan.newer)}')}")
    if not plan.stops:
        if not args.dry_run:
            upgrader.uncordon()
        return ExitCode.OK
    if blockers := upgrader.obstacles(plan.goal):
        return report.refuse_to_start(blockers)
    if unchecked := unchecked_minor_versions(running, plan.goal):
        versions = ", ".join(unchecked)
        report.warn(
            f"the settings of the members are not checked against what Kubernetes {versions} removed; a member "
            "that does not start for one of them stops the upgrade"
        )
    node_uuids = {node.system_uuid for node in facts.k3s.nodes}
    vms = [node.vm for node in facts.nodes if node.vm and node.vm.config.uuid in node_uuids]
    backup_status.announce_downtime(
        context, vms, _describe_downtime(running, plan.goal), _describe_rollback(facts.k3s, running, plan.goal)
    )
    if args.dry_run:
        upgrader.check()
        return ExitCode.OK
    if (
        not args.yes
        and (external_nodes := upgrader.outside())
        and not prompt_yes_no(
            f"This also upgrades k3s outside of the VMs in .env, on {', '.join(external_nodes)}. Go on?", ask
        )
    ):
        report.say("nothing was changed")
        return ExitCode.FAILED
    context.marker.acquire()

    def upgrade_all() -> None:
        for release in plan.stops:
            upgrader.upgrade_all(release)
        upgrader.wait_for_charts()

    context.journal.interruption.run_to_completion(upgrade_all, report.on_interrupt)
    return ExitCode.OK


def _describe_downtime(running: str, goal: str) -> str:
    if minor_version_of(running) == minor_version_of(goal):
        return "Apps go on while k3s restarts, but for those that k3s brings, such as Traefik, which may restart too"
    return "Apps restart; those that cannot move to another member are away for a few minutes at each new line"


def _describe_rollback(k3s: K3sFacts, running: str, goal: str) -> str:
    automatic = "a member that does not start gets its old k3s back"
    if not any(node.is_etcd for node in k3s.nodes):
        return f"{automatic}; else only a backup"
    if can_roll_back(running, (goal,)):
        return f"{automatic}, and etcd is saved here first"
    return f"{automatic}; once all servers have the newer etcd, only the copy of etcd that is saved here first"


def _parse_target_version(text: str) -> str:
    """Parse a minor version or a release, with or without the leading v. Raise ArgumentTypeError if it is neither."""
    if not re.fullmatch(r"v?1\.\d+(\.\d+\+k3s\d+)?", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not like v1.34 or v1.33.10+k3s1")
    return f"v{text.removeprefix('v')}"
