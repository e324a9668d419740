"""Upgrades k3s on one node at a time: replaces the binary, restarts the service and verifies the result.

The unit and config.yaml are not changed. The old binary is kept next to the new one and restored if the new one fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, Problem, StillMember, TimedOut
from homelab.k3s_manager.cluster import datastore, k3s_config
from homelab.k3s_manager.cluster.disruption import is_node_healthy, read_unhealthy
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
from homelab.k3s_manager.service import install, known_errors
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.install import UNITS
from homelab.k3s_manager.service.readiness import PACE
from homelab.k3s_manager.upgrade import charts, traefik
from homelab.k3s_manager.upgrade.removed_flags import check_removed_settings
from homelab.model import K3sNode, NodeFacts
from homelab.model.settings import Role, Secret
from homelab.runtime.clock import Clock, Wait, format_duration, wait_for
from homelab.runtime.private_files import create_directory, remove_older, write_atomically
from homelab.state.vm_notes import format_time

OLD_BINARY = f"{BINARY}.before"
RESTORE_OLD_BINARY = ("mv", "-f", OLD_BINARY, BINARY)
START_TIMEOUT_S = 900
"""A new release unpacks itself on its first start, which takes minutes on a slow disk."""
STEADY_S = 60
"""How long a node must stay Ready before the next one is upgraded."""
HEALTHY_TIMEOUT_S = 180
MAX_FAILED_STARTS = 3
"""After this many restarts by systemd, a release has failed. One restart is normal if a server loses leadership."""
COPY_TIMEOUT_S = 600
CHARTS_TIMEOUT_S = 300
KEPT_SNAPSHOTS = 10
"""The number of snapshots to keep on this machine."""
ROLLBACK_GUIDE = "https://docs.k3s.io/upgrades/roll-back"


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


def _api_failure(member: NodeSession) -> str:
    """Return why the API server on a server is not ready, or "" if it is."""
    try:
        K3sServer(member.shell, member.shell.machine.host).kubectl("get", "--raw", "/readyz")
    except SERVER_FAILURES as error:
        return f"its API server is not ready: {error.why}"
    return ""


def _log_cure(member: NodeSession) -> str:
    """Return the cure that tells the user how to read the node's k3s log."""
    return f"look at its log: {member.shell.login} 'journalctl -u {member.unit} -n 100'"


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
        """Return the user configuration that the release `goal` does not accept. Most clusters have none."""
        nodes = [node for node in self._servers.nodes() if _is_older(node, goal)]
        oldest = min((node.version for node in nodes), key=parse_version, default=goal)
        problems = check_removed_settings(nodes, goal)
        if traefik.upgrades_to_traefik_3(oldest, goal):
            problems += traefik.check_traefik_3(self._servers.ask(traefik.read_traefik), oldest, goal)
        return problems

    def check(self, except_name: str = "") -> None:
        """Raise NodeFailed unless all nodes other than `except_name` are present and healthy."""
        if missing := self._describe_unhealthy(except_name):
            raise NodeFailed(
                "k3s is not upgraded now",
                missing,
                "start what is off; only for a machine that is gone for good: kubectl delete node NAME; for what is "
                'only in etcd: RUNBOOK.md, "etcd counts a server that is gone"; then run again',
            )

    def _describe_unhealthy(self, except_name: str = "") -> str:
        return read_unhealthy(self._servers, self._servers.nodes(), except_name)

    # --- one release -----------------------------------------------------------------------------------------

    def upgrade_all(self, release: str) -> None:
        """Upgrade all nodes to this release, servers first, skipping those that already run it. Raises HomelabError."""
        self.uncordon()
        nodes = self._servers.nodes()
        interrupted_node = next((node.name for node in nodes if self._was_interrupted(node, release)), "")
        self.check(except_name=interrupted_node)
        members = [self._log_in(node) for node in nodes if _is_older(node, release)]
        self._joining.releases.bring(release)
        self._save_etcd(members)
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
            cure = "bring these back; then the same command goes on"
            raise error.reworded("the upgrade of k3s stops before the next member", error.why, cure) from error
        if error:
            raise error

    def uncordon(self) -> None:
        """Uncordon the Nodes that an interrupted upgrade drained, but not those that a user drained."""
        for node in self._servers.nodes():
            if node.is_cordoned and self._members.uncordon(node):
                self._report.say(f"{node.name} takes pods again")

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

        wait = Wait("k3s has not installed its charts again", CHARTS_TIMEOUT_S, self._context.clock, pace=PACE)
        try:
            with self._report.at_work(text="waiting for k3s to install its charts"):
                wait_for(describe_pending, lambda text: not text, wait)
        except TimedOut as error:
            job = waiting[0] if waiting else f"{charts.JOB_PREFIX}{charts.TRAEFIK}"
            cure = f"kubectl -n kube-system logs --tail=30 job/{job}"
            self._report.warn(f"all members are upgraded, but {error}; to see why: {cure}")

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
            why = f"there is no {BINARY} with the unit {unit}"
            cure = "upgrade it in the way that it was installed, before all others; then run again"
            raise NodeFailed(f"{node.name}: k3s was not installed by its own script", why, cure)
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
        started_at = self._clock.now()
        with self._report.at_work(name):
            with ExitStack() as stack:
                if minor_version_of(member.node.version) != minor_version_of(release):
                    self._drain(member.node, stack)
                self._replace_binary(member, release)
            self._members.uncordon(member.node)
            self._report.say(f"{name} has k3s {release} ({format_duration(self._clock.now() - started_at)})")
        return True

    def _drain(self, node: K3sNode, stack: ExitStack) -> None:
        """Keep the Node drained until `stack` closes, as Kubernetes requires, if other nodes can take its pods."""
        why = "no other Node can take them"
        try:
            if stack.enter_context(self._joining.changes.paused(node.system_uuid, is_running=True)):
                return
        except StillMember as error:
            why = error.why
        self._report.note(f"{node.name}: its pods may restart: {why}")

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
            what = f"{name}: k3s {release} does not start"
            why = error.why or error.what
            if member.node.is_etcd and not can_roll_back(old_release, (release, *others)):
                why += f"; k3s {old_release} is not put back, since its etcd refuses the data of the newer one"
                cure = f"{error.cure}; k3s tries again by itself; once it runs, the same command goes on"
                raise NodeFailed(what, why, f"{cure}{self._last_resort()}") from error
            self._report.progress(f"{name}: putting the old program back, since the new one fails: {error}")
            self._roll_back(member, release, error)
            cure = f"fix that, and the same command goes on; until then k3s {old_release} runs there again"
            raise NodeFailed(what, why, cure) from error

    def _roll_back(self, member: NodeSession, release: str, failure: HomelabError) -> None:
        """Restore and start the old binary. Raise NodeFailed if it does not start either."""
        old_release = member.node.version
        try:
            _run(SudoRunner(member.shell), RESTORE_OLD_BINARY)
            self._restart(member, old_release)
        except HomelabError as error:
            raise NodeFailed(
                f"{member.name}: neither k3s {release} nor {old_release} starts",
                f"{failure.why or failure.what}; {error.why or error.what}",
                f"{error.cure}; then the same command goes on{self._last_resort()}",
            ) from error

    def _last_resort(self) -> str:
        """Return a cure suffix on restoring the etcd snapshot, or "" if a server responds, since its data is newer."""
        try:
            self._servers.nodes()
        except HomelabError:
            snapshot_dir = self._context.folder / "snapshots"
            return f"; if no server starts any more, go back to the etcd saved in {snapshot_dir}: {ROLLBACK_GUIDE}"
        return ""

    def _restart(self, member: NodeSession, release: str) -> None:
        """Restart k3s and wait until the node is Ready with this release and stays Ready. Raises HomelabError."""
        name = member.name
        with suppress(HomelabError):  # fails if no other server responds
            self._servers.keep_away_from(name)
        self._report.progress(f"{name}: restarting k3s with {release}")
        since = install.read_vm_time(member.shell)
        # Reset the restart counter, which still counts the old process. This fails harmlessly if there is none.
        SudoRunner(member.shell).run(["systemctl", "reset-failed", member.unit])
        _run(SudoRunner(member.shell), ["systemctl", "restart", "--no-block", member.unit])

        def why_not_ready() -> str:
            try:
                self._check_crash_loop(member, since)
                node = self._servers.node(name)
            except SERVER_FAILURES as error:
                return str(error)
            if node is None or node.version != release:
                return f"its Node has k3s {node.version}" if node else "it has no Node"
            if not is_node_healthy(node):
                return "its Node is not Ready, or does not vote in etcd"
            return _api_failure(member) if node.is_server else ""

        wait = Wait(f"{name} does not become Ready", START_TIMEOUT_S, self._clock, _log_cure(member), PACE)
        wait_for(why_not_ready, lambda text: not text, wait)
        self._clock.sleep(STEADY_S)
        wait_for(why_not_ready, lambda text: not text, wait)

    def _check_crash_loop(self, member: NodeSession, since: str) -> None:
        """Raise NodeFailed, with the reason from the log, if k3s is in a crash loop."""
        restarts = member.shell.run(["systemctl", "show", "-p", "NRestarts", "--value", member.unit]).stdout.strip()
        if not restarts.isdecimal() or int(restarts) < MAX_FAILED_STARTS:
            return
        journal = install.read_service_log(member.shell, member.unit, since)
        problem = known_errors.diagnose(member.name, journal)
        why = problem.why if problem and problem.why else known_errors.last_log_line(journal)
        raise NodeFailed(f"{member.name}: k3s ends at every start", why, problem.cure if problem else _log_cure(member))

    # --- etcd snapshots --------------------------------------------------------------------------------------

    def _save_etcd(self, members: Sequence[NodeSession]) -> None:
        """Download an etcd snapshot to this machine, with the token that decrypts it. Raises HomelabError."""
        member = next((candidate for candidate in members if candidate.node.is_etcd and candidate.node.is_ready), None)
        if member is None:
            if any(candidate.node.is_server and not candidate.node.is_etcd for candidate in members):
                self._report.note(
                    "the cluster has no etcd of its own, so that its data is not saved before the upgrade"
                )
            return
        self._report.progress(f"{member.name}: saving etcd")
        server = K3sServer(member.shell, member.shell.machine.host)
        settings = server.settings()
        snapshot = bytearray()
        try:
            datastore.fetch_etcd(member.shell, settings, snapshot.extend, datastore.KEPT_PREFIX)
        except NodeFailed as error:
            raise error.reworded(f"{error.what}, so k3s is not upgraded", error.why, error.cure) from error
        token = server.file(f"{k3s_config.data_dir_of(settings)}/server/token") or ""
        self._report.hide(Secret(token.strip()))
        path = self._store_snapshot(member, bytes(snapshot), token)
        self._report.say(f"etcd is saved in {path}, its token beside it")

    def _store_snapshot(self, member: NodeSession, content: bytes, token: str) -> Path:
        """Write the snapshot and token, prune old ones, and return the path. Raise NodeFailed if writing fails."""
        path = (
            self._context.folder
            / "snapshots"
            / f"{member.node.version}-{format_time(self._clock.now()).replace(':', '-')}"
        )
        what = "etcd cannot be saved on this machine, so k3s is not upgraded"
        try:
            create_directory(path.parent)
            write_atomically(path, content)
            write_atomically(path.with_name(f"{path.name}.token"), token)
            remove_older(
                path.parent, lambda name: name.removesuffix(".token")[-len("2026-12-22T03-00-00Z") :], KEPT_SNAPSHOTS
            )
        except OSError as error:
            raise NodeFailed(what, f"{path}: {error.strerror}", "make room there, then run again") from error
        return path


def _run(root: SudoRunner, argv: Sequence[str]) -> None:
    result = root.run(argv, timeout_s=COPY_TIMEOUT_S)
    if result.exit_code:
        why = f"{' '.join(argv)}: {result.stderr.strip()[-300:] or f'exit code {result.exit_code}'}"
        raise NodeFailed(f"a command failed on {root.where}", why, "run again")
