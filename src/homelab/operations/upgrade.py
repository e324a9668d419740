"""Backs up the cluster and upgrades k3s on all of its nodes, servers first."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from homelab.context import Context
from homelab.context.prompts import Prompter, Question, WithoutTerminal
from homelab.errors import ExitCode, HomelabError, Interrupted, NodeFailed, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup import directory, retention, rollback_point, safety
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.cluster.versions import minor_version_of
from homelab.k3s_manager.upgrade.removed_flags import unchecked_minor_versions
from homelab.k3s_manager.upgrade.workflow import Upgrader
from homelab.main import Managers
from homelab.model import Facts, K3sFacts, K3sNode, Outcome, Status
from homelab.operations import backup_status
from homelab.report import Conclusion
from homelab.report.text import count_of
from homelab.runtime.invocation import command
from homelab.state.upgrade_progress import UpgradeRecord, find_last_upgrade, record_upgrade_end, record_upgrade_start
from homelab.vm_manager.k3s_recovery import finish_k3s_changes
from homelab.vm_manager.recovery import find_run_blocker


def upgrade_cluster(context: Context, target: str, *, is_confirmed: bool) -> int:
    report = context.report
    k3s = K3sManager(context)
    report.resumed_by = command(f"upgrade --to {target}" if target else "upgrade")
    if blocker := find_run_blocker(context):
        return report.refuse_to_start([blocker])
    finish_k3s_changes(context)
    if context.result.count(Status.FAILED):
        return report.finish()
    facts = Managers.create(context, k3s).health.observe()
    if facts.k3s.problem:
        raise HomelabError(*facts.k3s.problem)
    if not facts.k3s.is_wanted:
        cure = "Set it to the address of a k3s server."
        raise NodeFailed("there is no k3s cluster to upgrade", "K3S_EXISTING_NODE_IP is not set", cure)
    upgrader = Upgrader(context, (k3s.servers, k3s.joining, k3s.members), facts.nodes)
    plan = upgrader.plan(target)
    running = min((node.version for node in facts.k3s.nodes), key=parse_version)
    if plan.stops:
        report.say(f"Upgrade path: {' -> '.join((running, *plan.stops))}")
    else:
        report.say(f"All nodes already run k3s {plan.goal}.")
    if plan.newer:
        newer_command = command(f"upgrade --to {minor_version_of(plan.newer)}")
        report.say(run_hint(f"k3s {plan.newer} is also available. To upgrade to it, run:", newer_command))
    if not plan.stops:
        if not context.is_dry_run:
            upgrader.uncordon()
            record_upgrade_end(context.journal)
        return ExitCode.OK
    if blockers := upgrader.obstacles(plan.goal):
        return report.refuse_to_start(blockers)
    _announce(context, facts, running, plan.goal)
    if context.is_dry_run:
        upgrader.check()
        return ExitCode.OK
    if not (is_confirmed or Prompter(report).confirm(_choose_question(upgrader.outside(), plan.goal))):
        report.say("Nothing was changed.")
        return ExitCode.FAILED
    context.marker.acquire()
    backup = UpgradeBackup(context, k3s, plan.goal)

    def back_up(installed: Mapping[str, str]) -> None:
        backup.take_or_keep(installed)
        backup.is_settled = True
        upgrader.rollback_cure = backup.rollback_hint(
            "To undo the whole upgrade instead, and lose all changes to Kubernetes objects since its backup, run:"
        )

    def upgrade_all() -> None:
        for release in plan.stops:
            upgrader.upgrade_all(release, back_up if release == plan.stops[0] else None)
        record_upgrade_end(context.journal)
        upgrader.wait_for_charts()

    try:
        context.journal.interruption.run_to_completion(upgrade_all, report.on_interrupt)
    except HomelabError as error:
        if isinstance(error, Interrupted) or not backup.is_settled:
            raise
        report.add([Outcome.failed("k3s", error.problem)])
    rows = tuple(_describe_nodes(facts.k3s.nodes, k3s.observe(), plan.goal))
    notes = () if context.result.exit_code else (backup.rollback_hint("To undo the upgrade, run:"),)
    return report.finish(Conclusion("Upgrade complete", f"{count_of(len(rows), 'node')}, k3s {plan.goal}", rows, notes))


def _announce(context: Context, facts: Facts, running: str, goal: str) -> None:
    """Say what was not checked, how workloads are affected, and how the upgrade can be undone."""
    if unchecked := unchecked_minor_versions(running, goal):
        context.report.warn(
            f"The k3s configuration was not checked for settings that Kubernetes {', '.join(unchecked)} removed. "
            "The upgrade stops if a node fails to start."
        )
    node_uuids = {node.system_uuid for node in facts.k3s.nodes}
    vms = [node.vm for node in facts.nodes if node.vm and node.vm.config.uuid in node_uuids]
    backup_status.announce_downtime(context, vms, _describe_downtime(running, goal), _describe_rollback(facts.k3s))


def _choose_question(external_nodes: Sequence[str], goal: str) -> Question:
    """Ask on a terminal. Without one, proceed unless machines other than homelab's VMs would be changed."""
    if external_nodes:
        return Question(f"This also upgrades nodes that are not VMs in .env: {', '.join(external_nodes)}. Continue?")
    return Question(f"Upgrade all nodes to k3s {goal}?", WithoutTerminal.PROCEED)


def _describe_nodes(before: Sequence[K3sNode], after: K3sFacts, goal: str) -> Iterator[Outcome]:
    """Yield the final result of each node."""
    for old in before:
        new = after.node(old.name)
        if new is None:
            text = "the node's state is unknown"
        elif new.version == old.version:
            text = f"{'already runs' if new.version == goal else 'still runs'} k3s {new.version}"
        else:
            text = f"upgraded from k3s {old.version} to {new.version}"
        yield Outcome(old.name, Status.OK, f"{text}, but is not Ready" if new and not new.is_ready else text)


def _describe_downtime(running: str, goal: str) -> str:
    if minor_version_of(running) == minor_version_of(goal):
        return "Workloads keep running while k3s restarts, but packaged components such as Traefik may restart"
    return "Workloads restart, and those that cannot move to another node are down for a few minutes per minor version"


def _describe_rollback(k3s: K3sFacts) -> str:
    automatic = "a node that fails to start returns to its old k3s version, unless etcd was upgraded with it"
    if safety.has_external_datastore(k3s):
        return f"{automatic}. homelab cannot back up the external datastore, so do that first"
    return f"{automatic}. A backup is taken first, so you can also undo the whole upgrade"


class UpgradeBackup:
    """The backup of the cluster as it was before an upgrade started."""

    def __init__(self, context: Context, k3s: K3sManager, goal: str) -> None:
        self._context = context
        self._k3s = k3s
        self._goal = goal
        self._path: Path | None = None
        self.is_settled = False
        """The backup was taken, kept or not needed, so nodes may have been changed since."""

    def take_or_keep(self, installed: Mapping[str, str]) -> None:
        """Take the backup, unless an unfinished upgrade has taken one and changed nodes since. Raises HomelabError."""
        context = self._context
        earlier = find_last_upgrade(context.journal)
        if earlier and _is_half_done(earlier, installed, [node.version for node in self._k3s.last_facts.nodes]):
            self._path = earlier.backup
            record_upgrade_start(context.journal, earlier.backup, self._goal, earlier.releases)
            context.report.say(f"Resuming the upgrade. Its backup is {earlier.backup}")
            if not directory.has_file(earlier.backup):
                context.report.warn(f"{earlier.backup} is not available. The upgrade cannot be undone without it.")
            return
        facts = Managers.create(context, self._k3s).health.observe()  # the prompt may have been open for a long time
        self._path = safety.take_safety_backup(context, facts, self._k3s.cluster, safety.UPGRADE)
        if self._path:
            record_upgrade_start(context.journal, self._path, self._goal, installed)

    def rollback_hint(self, text: str) -> str:
        """Return `text` with the command that restores the backup, or "" if there is no backup."""
        if self._path is None:
            return ""
        file = retention.parse_name(self._path)
        if file and file.purpose == safety.MIXED_UPGRADE:  # without FILE, the rollback may ask which backup is meant
            return run_hint(text, rollback_point.format_command(self._path))
        return run_hint(text, command("restore --rollback", *retention.identity_hint(self._path)))


def _is_half_done(upgrade: UpgradeRecord, installed: Mapping[str, str], running: Sequence[str]) -> bool:
    """Return whether the upgrade has changed a node and has not reached its goal, by homelab or in another way."""
    has_changed = any(installed.get(name, release) != release for name, release in upgrade.releases.items())
    is_behind = any(parse_version(release) < parse_version(upgrade.goal) for release in running)
    return not upgrade.is_finished and has_changed and is_behind
