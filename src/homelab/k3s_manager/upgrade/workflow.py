"""Upgrades k3s on one node at a time: replaces the binary, restarts the service and verifies the result.

The unit and config.yaml are not changed. The old binary is kept next to the new one and restored if the new one fails.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import NamedTuple

from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, Problem, StillMember, TimedOut, join_hints, run_hint
from homelab.k3s_manager.cluster.disruption import read_unhealthy
from homelab.k3s_manager.cluster.node_login import log_in_to_node
from homelab.k3s_manager.cluster.node_sync import NodeSync
from homelab.k3s_manager.cluster.rolling import RollingStep, run_rolling
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.cluster.server_pool import SERVER_FAILURES, ServerPool
from homelab.k3s_manager.cluster.versions import (
    can_roll_back,
    find_upgrade_path,
    minor_version_of,
    next_minor_version,
    resolve_target_release,
)
from homelab.k3s_manager.membership.join import Joiner
from homelab.k3s_manager.service import install
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.install import UNITS
from homelab.k3s_manager.service.readiness import PACE
from homelab.k3s_manager.service.restart import Restarter, Service
from homelab.k3s_manager.upgrade import charts, traefik, traefik_values
from homelab.k3s_manager.upgrade.removed_flags import check_removed_settings
from homelab.model import K3sNode, NodeFacts
from homelab.model.settings import Role
from homelab.runtime.clock import Clock, Wait, wait_for

OLD_BINARY = f"{BINARY}.before"
RESTORE_OLD_BINARY = ("mv", "-f", OLD_BINARY, BINARY)
HEALTHY_TIMEOUT_S = 180
COPY_TIMEOUT_S = 600
CHARTS_TIMEOUT_S = 300
RESUME_HINT = "Then run the upgrade again to resume it."


class UpgradePlan(NamedTuple):
    """The releases that an upgrade installs."""

    goal: str
    stops: tuple[str, ...]
    """The releases that all nodes get, in order."""
    newer: str
    """A release that is newer than the goal. Empty if there is none."""


class NodeSession(NamedTuple):
    """A k3s node, with a shell on its machine and the name of its systemd unit."""

    node: K3sNode
    shell: Shell
    unit: str

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def installed(self) -> str:
        """The release of the installed binary, which may not be running yet."""
        return K3sServer(self.shell, self.shell.machine.host).version()


def _is_older(node: K3sNode, release: str) -> bool:
    return parse_version(node.version) < parse_version(release)


class Upgrader:
    """Runs one upgrade. Ctrl-C does not interrupt `clock`, so a node whose binary was replaced is always finished."""

    def __init__(
        self,
        context: Context,
        parts: tuple[ServerPool, Joiner, NodeSync],
        vms: Sequence[NodeFacts],
        clock: Clock,
    ) -> None:
        self._context = context
        self._servers, self._joining, self._members = parts
        self._vms = {node.vm.config.uuid: node for node in vms if node.vm}
        self._clock = clock
        self._report = context.report
        self.rollback_cure = ""
        """How to restore the backup that was taken before this upgrade. Empty if there is none."""

    # --- planning --------------------------------------------------------------------------------------------

    def plan(self, wanted: str = "") -> UpgradePlan:
        """Plan the upgrade to a release, or to the newest release of a minor version such as v1.35.

        Raise HomelabError if that is not possible now.
        """
        nodes = self._servers.nodes()
        newest = self._joining.releases.newest()
        servers = [node.version for node in nodes if node.is_server]
        goal = resolve_target_release(servers, newest, wanted)
        stops = find_upgrade_path(servers, goal, newest)
        if not stops and any(_is_older(node, goal) for node in nodes):
            stops = (goal,)
        for release in stops:
            try:
                self._joining.releases.check(release)
            except HomelabError as error:
                raise error.reworded(error.what, error.why, error.cure.replace("K3S_VERSION", "--to")) from error
        newer = newest.get(minor_version_of(goal), goal)
        if newer == goal:
            newer = newest.get(next_minor_version(minor_version_of(goal)), goal)
        return UpgradePlan(goal, stops, newer if parse_version(newer) > parse_version(goal) else "")

    def outside(self) -> tuple[str, ...]:
        """Return the Nodes that are not VMs from `.env`. A VM whose Proxmox node is down is recognized by its name."""
        names = {node.vm_name for node in self._context.config.nodes}
        nodes = [node for node in self._servers.nodes() if node.system_uuid not in self._vms]
        return tuple(node.name for node in nodes if node.name not in names)

    def obstacles(self, goal: str) -> tuple[Problem, ...]:
        """Return the user configuration that the release `goal` does not accept. Warn about what cannot be checked."""
        nodes = [node for node in self._servers.nodes() if _is_older(node, goal)]
        problems = check_removed_settings(nodes, goal)
        if server_releases := [node.version for node in nodes if node.is_server]:
            problems += self._check_traefik(min(server_releases, key=parse_version), goal)
        return problems

    def _check_traefik(self, running: str, goal: str) -> tuple[Problem, ...]:
        if not self._servers.ask(partial(charts.is_chart_enabled, chart=charts.TRAEFIK)):
            return ()
        config = self._servers.ask(traefik_values.read_config)
        if warning := traefik_values.describe_unchecked(config, goal):
            self._report.warn(warning)
        problems = traefik_values.check_values(config.values or {}, running, goal)
        if traefik.upgrades_to_traefik_3(running, goal):
            setup = self._servers.ask(traefik.read_objects)._replace(values=config.values)
            problems = traefik.check_traefik_3(setup, running, goal) + problems
        return problems

    def check(self, except_name: str = "") -> None:
        """Raise NodeFailed unless all nodes other than `except_name` are present and healthy."""
        if missing := self._describe_unhealthy(except_name):
            cure = join_hints(
                "Start the nodes that are down, then run the upgrade again.",
                run_hint("If a node is permanently gone, remove it first:", "kubectl delete node NAME"),
                'For a leftover etcd member, see "etcd has a member without a k3s node" in RUNBOOK.md.',
            )
            raise NodeFailed("cannot upgrade k3s while the cluster is unhealthy", missing, cure)

    def _describe_unhealthy(self, except_name: str = "") -> str:
        return read_unhealthy(self._servers, self._servers.nodes(), except_name)

    # --- one release -----------------------------------------------------------------------------------------

    def upgrade_all(self, release: str, before_changes: Callable[[Mapping[str, str]], None] | None = None) -> None:
        """Upgrade all nodes to this release, servers first, skipping those that already run it. Raises HomelabError.

        `before_changes` is called once all checks have passed, with the release that is installed on each node.
        """
        self.uncordon()
        nodes = self._servers.nodes()
        interrupted_node = next((node.name for node in nodes if self._was_interrupted(node, release)), "")
        self.check(except_name=interrupted_node)
        members = [self._log_in(node) for node in nodes if _is_older(node, release)]
        self._joining.releases.bring(release)
        if before_changes:
            running = {node.name: node.version for node in nodes}
            before_changes(running | {member.name: member.installed for member in members})
        steps = [
            RollingStep(
                member.name, partial(self._upgrade, member, release), partial(self._reasons_to_wait, member.name)
            )
            for member in sorted(
                members, key=lambda member: (member.name != interrupted_node, *self._upgrade_order(member.node))
            )
        ]
        _, error = run_rolling(self._context, steps, patience_s=HEALTHY_TIMEOUT_S, steady_s=0)  # see _restart
        if isinstance(error, TimedOut):
            cure = f"Make the cluster healthy again. {RESUME_HINT}"
            raise error.reworded("the upgrade stopped before the next node", error.why, cure) from error
        if error:
            raise error

    def uncordon(self) -> None:
        """Uncordon the Nodes that an interrupted upgrade drained, but not those that a user drained."""
        for node in self._servers.nodes():
            if node.is_cordoned and self._members.uncordon(node):
                self._report.say(f"Uncordoned {node.name}, which an interrupted upgrade had drained.")

    def wait_for_charts(self) -> None:
        """Wait until k3s has installed its charts, in particular Traefik. Warn if that takes too long.

        Call this only at the end: while servers run different releases, each overwrites the others' chart versions.
        """
        waiting: tuple[str, ...] = ()

        def describe_pending() -> str:
            nonlocal waiting
            try:
                waiting = self._servers.ask(charts.list_pending_jobs)
            except SERVER_FAILURES as error:
                return str(error)
            return ", ".join(waiting)

        wait = Wait(
            "k3s has not finished reinstalling its Helm charts", CHARTS_TIMEOUT_S, self._context.clock, pace=PACE
        )
        try:
            with self._report.at_work(text="waiting for k3s to install its charts"):
                wait_for(describe_pending, lambda text: not text, wait)
        except TimedOut as error:
            job = waiting[0] if waiting else f"{charts.JOB_PREFIX}{charts.TRAEFIK}"
            text = f"All nodes are upgraded, but {error}. To see why, run:"
            self._report.warn(run_hint(text, f"kubectl -n kube-system logs --tail=30 job/{job}"))

    def _was_interrupted(self, node: K3sNode, release: str) -> bool:
        """Check whether an interrupted upgrade replaced the binary before the Node became Ready. False if unknown."""
        managed = self._vms.get(node.system_uuid)
        if node.is_ready or not _is_older(node, release) or (managed and not managed.found.is_running):
            return False
        with suppress(HomelabError):
            return self._log_in(node).installed == release
        return False

    def _upgrade_order(self, node: K3sNode) -> tuple[bool, bool]:
        """Return the sort key: servers before agents, and unmanaged machines first within each group."""
        return not node.is_server, node.system_uuid in self._vms

    def _log_in(self, node: K3sNode) -> NodeSession:
        """Log in to the node. Raise HomelabError if that fails, or if k3s is not where its install script puts it."""
        shell = log_in_to_node(
            self._context, self._joining.data_disks.ensure_mounted, node, self._vms.get(node.system_uuid)
        )
        role = Role.SERVER if node.is_server else Role.AGENT
        unit = next(unit for unit, unit_role in UNITS.items() if unit_role is role)
        if unit not in install.read_unit_states(shell, node.name) or SudoRunner(shell).run(["ls", BINARY]).exit_code:
            why = f"{BINARY} or the systemd unit {unit} is missing, so k3s was not installed with its install script"
            cure = "Upgrade this node first, with the method that was used to install it. Then run the upgrade again."
            raise NodeFailed(f"cannot upgrade k3s on {node.name}", why, cure)
        return NodeSession(node, shell, unit)

    def _reasons_to_wait(self, name: str) -> list[str]:
        """Check only Nodes and etcd, since pods may be down while servers with different releases install charts."""
        try:
            return list(filter(None, [self._describe_unhealthy(name)]))
        except SERVER_FAILURES as error:
            return [str(error)]

    # --- one member ------------------------------------------------------------------------------------------

    def _upgrade(self, member: NodeSession, release: str) -> bool:
        """Upgrade one node. Raise HomelabError on failure, which stops the rolling upgrade."""
        name = member.name
        with self._report.at_work(name):
            with ExitStack() as stack:
                if minor_version_of(member.node.version) != minor_version_of(release):
                    self._drain(member.node, stack)
                self._replace_binary(member, release)
            self._members.uncordon(member.node)
        self._report.say(f"Upgraded {name} to k3s {release}.")
        return True

    def _drain(self, node: K3sNode, stack: ExitStack) -> None:
        """Keep the Node drained until `stack` closes, as Kubernetes requires, if other nodes can take its pods."""
        why = "no other node can run them"
        try:
            if stack.enter_context(self._joining.changes.paused(node.system_uuid, is_running=True)):
                return
        except StillMember as error:
            why = error.why
        self._report.note(f"{node.name} was not drained, so its pods may restart: {why}")

    def _replace_binary(self, member: NodeSession, release: str) -> None:
        """Install and start the new release, and roll back if it does not become Ready. Raises HomelabError.

        There is no rollback if the old release could no longer read the etcd data.
        """
        name = member.name
        old_release = member.node.version
        others = [node.version for node in self._servers.nodes() if node.is_etcd and node.name != name]
        if member.installed != release:  # otherwise an interrupted upgrade has already replaced it
            _run(SudoRunner(member.shell), ["cp", "-p", BINARY, OLD_BINARY])
            try:
                self._joining.releases.copy_to(member.shell, name, release)
            except HomelabError:
                with suppress(HomelabError):
                    _run(SudoRunner(member.shell), RESTORE_OLD_BINARY)
                raise
        try:
            self._restart(member, release)
        except HomelabError as error:
            what = f"k3s {release} failed to start on {name}"
            why = error.why or error.what
            if member.node.is_etcd and not can_roll_back(old_release, (release, *others)):
                kept = (
                    f"The node was not rolled back, because etcd in k3s {old_release} cannot read the upgraded data. "
                    "systemd keeps restarting k3s. Once it is running, run the upgrade again to resume it."
                )
                raise NodeFailed(what, why, join_hints(error.cure, kept, self.rollback_cure)) from error
            self._report.progress(f"{name}: rolling back to k3s {old_release}: {error}")
            self._roll_back(member, release, error)
            cure = f"The node was rolled back to k3s {old_release}. Fix the cause. {RESUME_HINT}"
            raise NodeFailed(what, why, cure) from error

    def _roll_back(self, member: NodeSession, release: str, failure: HomelabError) -> None:
        """Restore and start the old binary. Raise NodeFailed if it does not start either."""
        old_release = member.node.version
        try:
            _run(SudoRunner(member.shell), RESTORE_OLD_BINARY)
            self._restart(member, old_release)
        except HomelabError as error:
            raise NodeFailed(
                f"neither k3s {release} nor {old_release} starts on {member.name}",
                f"{failure.why or failure.what}; {error.why or error.what}",
                join_hints(error.cure, RESUME_HINT, self._last_resort()),
            ) from error

    def _last_resort(self) -> str:
        """Return the cure that restores the backup, or "" if a server responds, since its data is newer."""
        try:
            self._servers.nodes()
        except HomelabError:
            return self.rollback_cure
        return ""

    def _restart(self, member: NodeSession, release: str) -> None:
        """Restart k3s and wait until the node is Ready with this release and stays Ready. Raises HomelabError."""
        self._report.progress(f"{member.name}: restarting k3s with {release}")

        def why_outdated(node: K3sNode) -> str:
            return "" if node.version == release else f"the node reports k3s {node.version}"

        Restarter(self._servers, self._clock).restart(Service(member.name, member.shell, member.unit), why_outdated)


def _run(root: SudoRunner, argv: Sequence[str]) -> None:
    result = root.run(argv, timeout_s=COPY_TIMEOUT_S)
    if result.exit_code:
        why = f"{' '.join(argv)}: {result.stderr.strip()[-300:] or f'exit code {result.exit_code}'}"
        raise NodeFailed(f"a command failed on {root.where}", why, "Run the upgrade again.")
