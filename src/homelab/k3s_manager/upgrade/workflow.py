"""Upgrades k3s on all members of the cluster, one after the other: a new program, a restart, and a look at the result.

The unit and config.yaml stay as they are. The old program is kept beside the new one, and put back if that fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from homelab.clients.ssh.files import Sudo
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed, Problem, StillMember, TimedOut
from homelab.k3s_manager.cluster import datastore, k3s_config
from homelab.k3s_manager.cluster.disruption import is_well, read_missing
from homelab.k3s_manager.cluster.node_login import log_in_to_member
from homelab.k3s_manager.cluster.node_sync import Members
from homelab.k3s_manager.cluster.rolling import Turn, take_turns
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.cluster.server_pool import SERVER_FAILURES, Servers
from homelab.k3s_manager.cluster.versions import goal_of, line_after, line_of, may_return, upgrade_path
from homelab.k3s_manager.membership.join import Joining
from homelab.k3s_manager.service import install, known_errors
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.install import UNITS
from homelab.k3s_manager.service.readiness import PACE
from homelab.k3s_manager.upgrade import charts, traefik
from homelab.k3s_manager.upgrade.removed_flags import refusals
from homelab.model import K3sNode, NodeFacts
from homelab.model.settings import Role, Secret
from homelab.runtime.clock import Clock, Wait, duration, wait_for
from homelab.runtime.private_files import make_folder, remove_older, write_whole
from homelab.state.vm_notes import stamp

OLD_PROGRAM = f"{BINARY}.before"
PUT_BACK = ("mv", "-f", OLD_PROGRAM, BINARY)
START_TIMEOUT_S = 900
"""For the first start of a new release, which unpacks itself: minutes on a slow disk."""
STEADY_S = 60
"""So long has a member to stay Ready before the next one is upgraded."""
COMPLETE_TIMEOUT_S = 180
FAILED_STARTS = 3
"""After so many restarts by systemd, a release does not start. One is normal where a server is no longer the leader."""
COPY_TIMEOUT_S = 600
CHARTS_TIMEOUT_S = 300
KEPT = 10
"""So many snapshots stay on this machine."""
ROLLBACK_GUIDE = "https://docs.k3s.io/upgrades/roll-back"


class UpgradePlan(NamedTuple):
    """All members get the releases `stops` in turn. `newer` is one beyond the goal; empty if there is none."""

    goal: str
    stops: tuple[str, ...]
    newer: str


class K3sMember(NamedTuple):
    """A member with a shell on its machine, and its systemd unit."""

    node: K3sNode
    shell: Shell
    unit: str

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def installed(self) -> str:
        """The release of its program, which may not run yet."""
        return K3sServer(self.shell, self.shell.machine.host).version()


def _api_failure(member: K3sMember) -> str:
    """Why the API server on a server is not ready; empty if it is."""
    try:
        K3sServer(member.shell, member.shell.machine.host).kubectl("get", "--raw", "/readyz")
    except SERVER_FAILURES as error:
        return f"its API server is not ready: {error.why}"
    return ""


def _read_log(member: K3sMember) -> str:
    """As a cure."""
    return f"look at its log: {member.shell.login} 'journalctl -u {member.unit} -n 100'"


def _is_older(node: K3sNode, release: str) -> bool:
    return parse_version(node.version) < parse_version(release)


class Upgrading:
    """One upgrade. `clock` is not ended by Ctrl-C: a member whose program was exchanged is looked after to the end."""

    def __init__(
        self,
        context: Context,
        parts: tuple[Servers, Joining, Members],
        vms: Sequence[NodeFacts],
        clock: Clock,
    ) -> None:
        self._context = context
        self._servers, self._joining, self._members = parts
        self._vms = {one.vm.config.uuid: one for one in vms if one.vm}
        self._clock = clock
        self._report = context.report

    # --- planning --------------------------------------------------------------------------------------------

    def plan(self, wanted: str = "") -> UpgradePlan:
        """The path to a release, or to the newest of a line such as v1.35. Raises HomelabError if there is none now."""
        nodes = self._servers.nodes()
        newest = self._joining.releases.newest()
        servers = [node.version for node in nodes if node.is_server]
        goal = goal_of(servers, newest, wanted)
        stops = upgrade_path(servers, goal, newest)
        if not stops and any(_is_older(node, goal) for node in nodes):
            stops = (goal,)
        for release in stops:
            try:
                self._joining.releases.check(release)
            except HomelabError as error:
                raise error.reworded(error.what, error.why, error.cure.replace("K3S_VERSION", "--to")) from error
        further = newest.get(line_of(goal), goal)
        if further == goal:
            further = newest.get(line_after(line_of(goal)), goal)
        return UpgradePlan(goal, stops, further if parse_version(further) > parse_version(goal) else "")

    def outside(self) -> tuple[str, ...]:
        """The members that are no VMs of `.env`. By its name a VM is known whose Proxmox node is off."""
        names = {node.vm_name for node in self._context.config.nodes}
        nodes = [node for node in self._servers.nodes() if node.system_uuid not in self._vms]
        return tuple(node.name for node in nodes if node.name not in names)

    def obstacles(self, goal: str) -> tuple[Problem, ...]:
        """What people have set up and the release `goal` does not take; nothing has to be changed in most homes."""
        nodes = [node for node in self._servers.nodes() if _is_older(node, goal)]
        oldest = min((node.version for node in nodes), key=parse_version, default=goal)
        found = refusals(nodes, goal)
        if traefik.becomes_traefik_3(oldest, goal):
            found += traefik.refusals_of_traefik_3(self._servers.ask(traefik.read_traefik), oldest, goal)
        return found

    def check(self, except_name: str = "") -> None:
        """Raise NodeFailed unless all members, apart from the one called `except_name`, are there and well."""
        if missing := self._missing(except_name):
            raise NodeFailed(
                "k3s is not upgraded now",
                missing,
                "start what is off; only for a machine that is gone for good: kubectl delete node NAME; for what is "
                'only in etcd: RUNBOOK.md, "etcd counts a server that is gone"; then run again',
            )

    def _missing(self, except_name: str = "") -> str:
        return read_missing(self._servers, self._servers.nodes(), except_name)

    # --- one release -----------------------------------------------------------------------------------------

    def upgrade_all(self, release: str) -> None:
        """Bring all members to this release, servers first. Those that have it are left alone. Raises HomelabError."""
        self.uncordon()
        nodes = self._servers.nodes()
        begun = next((node.name for node in nodes if self._is_begun(node, release)), "")
        self.check(except_name=begun)
        members = [self._log_in(node) for node in nodes if _is_older(node, release)]
        self._joining.releases.bring(release)
        self._save_etcd(members)
        turns = [
            Turn(one.name, partial(self._upgrade, one, release), partial(self._reasons_to_wait, one.name))
            for one in sorted(members, key=lambda one: (one.name != begun, *self._turn(one.node)))
        ]
        _, error = take_turns(self._context, turns, patience_s=COMPLETE_TIMEOUT_S, steady_s=0)  # see _restart
        if isinstance(error, TimedOut):
            cure = "bring these back; then the same command goes on"
            raise error.reworded("the upgrade of k3s stops before the next member", error.why, cure) from error
        if error:
            raise error

    def uncordon(self) -> None:
        """Let Nodes take pods again that an upgrade drained before it was cut off, but none that people drained."""
        for node in self._servers.nodes():
            if node.is_cordoned and self._members.uncordon(node):
                self._report.say(f"{node.name} takes pods again")

    def wait_for_charts(self) -> None:
        """Wait until k3s has installed its charts, Traefik's above all; warn if that takes too long.

        Only now: while the servers have different releases, each installs its own version over the others'.
        """
        waiting: tuple[str, ...] = ()

        def look() -> str:
            nonlocal waiting
            try:
                waiting = self._servers.ask(charts.uninstalled)
            except SERVER_FAILURES as error:
                return str(error)
            return ", ".join(waiting)

        wait = Wait("k3s has not installed its charts again", CHARTS_TIMEOUT_S, self._context.clock, pace=PACE)
        try:
            with self._report.at_work(text="waiting for k3s to install its charts"):
                wait_for(look, lambda text: not text, wait)
        except TimedOut as error:
            job = waiting[0] if waiting else f"{charts.JOB}{charts.TRAEFIK}"
            cure = f"kubectl -n kube-system logs --tail=30 job/{job}"
            self._report.warn(f"all members are upgraded, but {error}; to see why: {cure}")

    def _is_begun(self, node: K3sNode, release: str) -> bool:
        """Has an earlier upgrade exchanged its program, and been cut off before it was Ready? False if unknown."""
        own = self._vms.get(node.system_uuid)
        if node.is_ready or not _is_older(node, release) or (own and not own.found.is_running):
            return False
        with suppress(HomelabError):
            return self._log_in(node).installed == release
        return False

    def _turn(self, node: K3sNode) -> tuple[bool, bool]:
        """Servers before agents, and what is outside of Proxmox first."""
        return not node.is_server, node.system_uuid in self._vms

    def _log_in(self, node: K3sNode) -> K3sMember:
        """Raises HomelabError if that is not possible, or k3s is not where its install script puts it."""
        shell = log_in_to_member(
            self._context, self._joining.data_disks.ensure_mounted, node, self._vms.get(node.system_uuid)
        )
        role = Role.SERVER if node.is_server else Role.AGENT
        unit = next(unit for unit, its_role in UNITS.items() if its_role is role)
        if unit not in install.unit_states(shell, node.name) or Sudo(shell).run(["ls", BINARY]).exit_code:
            why = f"there is no {BINARY} with the unit {unit}"
            cure = "upgrade it in the way that it was installed, before all others; then run again"
            raise NodeFailed(f"{node.name}: k3s was not installed by its own script", why, cure)
        return K3sMember(node, shell, unit)

    def _reasons_to_wait(self, name: str) -> list[str]:
        """Only Nodes and etcd count: pods may be away while servers with different releases install their charts."""
        try:
            return list(filter(None, [self._missing(name)]))
        except SERVER_FAILURES as error:
            return [str(error)]

    # --- one member ------------------------------------------------------------------------------------------

    def _upgrade(self, member: K3sMember, release: str) -> bool:
        """Raises HomelabError, so that no other member follows."""
        name = member.name
        began = self._clock.now()
        with self._report.at_work(name):
            with ExitStack() as stack:
                if line_of(member.node.version) != line_of(release):
                    self._move_pods(member.node, stack)
                self._exchange(member, release)
            self._members.uncordon(member.node)
            self._report.say(f"{name} has k3s {release} ({duration(self._clock.now() - began)})")
        return True

    def _move_pods(self, node: K3sNode, stack: ExitStack) -> None:
        """Drain the Node until the end of `stack`, if others can take its pods, as Kubernetes wants it."""
        why = "no other Node can take them"
        try:
            if stack.enter_context(self._joining.changes.paused(node.system_uuid, is_running=True)):
                return
        except StillMember as error:
            why = error.why
        self._report.note(f"{node.name}: its pods may restart: {why}")

    def _exchange(self, member: K3sMember, release: str) -> None:
        """Start the new release; if it does not become Ready, put the old program back. Raises HomelabError.

        It stays where the old one could no longer read the data of etcd.
        """
        name = member.name
        before = member.node.version
        others = [node.version for node in self._servers.nodes() if node.is_etcd and node.name != name]
        if member.installed != release:  # else an earlier upgrade was cut off after that
            _run(Sudo(member.shell), ["cp", "-p", BINARY, OLD_PROGRAM])
            try:
                self._joining.releases.copy_to(member.shell, name, release)
            except HomelabError:
                with suppress(HomelabError):
                    _run(Sudo(member.shell), PUT_BACK)
                raise
        try:
            self._restart(member, release)
        except HomelabError as error:
            what = f"{name}: k3s {release} does not start"
            why = error.why or error.what
            if member.node.is_etcd and not may_return(before, (release, *others)):
                why += f"; k3s {before} is not put back, since its etcd refuses the data of the newer one"
                cure = f"{error.cure}; k3s tries again by itself; once it runs, the same command goes on"
                raise NodeFailed(what, why, f"{cure}{self._last_resort()}") from error
            self._report.progress(f"{name}: putting the old program back, since the new one fails: {error}")
            self._put_back(member, release, error)
            cure = f"fix that, and the same command goes on; until then k3s {before} runs there again"
            raise NodeFailed(what, why, cure) from error

    def _put_back(self, member: K3sMember, release: str, failure: HomelabError) -> None:
        """Raises NodeFailed if the old program does not start either."""
        before = member.node.version
        try:
            _run(Sudo(member.shell), PUT_BACK)
            self._restart(member, before)
        except HomelabError as error:
            raise NodeFailed(
                f"{member.name}: neither k3s {release} nor {before} starts",
                f"{failure.why or failure.what}; {error.why or error.what}",
                f"{error.cure}; then the same command goes on{self._last_resort()}",
            ) from error

    def _last_resort(self) -> str:
        """How to go back to the saved etcd, as the end of a cure; empty while a server answers, whose data is newer."""
        try:
            self._servers.nodes()
        except HomelabError:
            saved = self._context.folder / "snapshots"
            return f"; if no server starts any more, go back to the etcd saved in {saved}: {ROLLBACK_GUIDE}"
        return ""

    def _restart(self, member: K3sMember, release: str) -> None:
        """Restart k3s, and wait until the member is Ready with this release, and stays so. Raises HomelabError."""
        name = member.name
        with suppress(HomelabError):  # it is the only server that answers
            self._servers.keep_away_from(name)
        self._report.progress(f"{name}: restarting k3s with {release}")
        since = install.time_in(member.shell)
        # else the counter has the restarts of the old process until the new one runs; it fails if there is no counter
        Sudo(member.shell).run(["systemctl", "reset-failed", member.unit])
        _run(Sudo(member.shell), ["systemctl", "restart", "--no-block", member.unit])

        def missing() -> str:
            try:
                self._check_starts(member, since)
                node = self._servers.node(name)
            except SERVER_FAILURES as error:
                return str(error)
            if node is None or node.version != release:
                return f"its Node has k3s {node.version}" if node else "it has no Node"
            if not is_well(node):
                return "its Node is not Ready, or does not vote in etcd"
            return _api_failure(member) if node.is_server else ""

        wait = Wait(f"{name} does not become Ready", START_TIMEOUT_S, self._clock, _read_log(member), PACE)
        wait_for(missing, lambda text: not text, wait)
        self._clock.sleep(STEADY_S)
        wait_for(missing, lambda text: not text, wait)

    def _check_starts(self, member: K3sMember, since: str) -> None:
        """Raise NodeFailed, with the reason in its log, if k3s ends again and again."""
        shown = member.shell.run(["systemctl", "show", "-p", "NRestarts", "--value", member.unit]).stdout.strip()
        if not shown.isdecimal() or int(shown) < FAILED_STARTS:
            return
        journal = install.service_log(member.shell, member.unit, since)
        found = known_errors.diagnose(member.name, journal)
        why = found.why if found and found.why else known_errors.last_log_line(journal)
        raise NodeFailed(f"{member.name}: k3s ends at every start", why, found.cure if found else _read_log(member))

    # --- the way back ----------------------------------------------------------------------------------------

    def _save_etcd(self, members: Sequence[K3sMember]) -> None:
        """Copy a snapshot of etcd to this machine, with the token that it is encrypted with. Raises HomelabError."""
        member = next((one for one in members if one.node.is_etcd and one.node.is_ready), None)
        if member is None:
            if any(one.node.is_server and not one.node.is_etcd for one in members):
                self._report.note(
                    "the cluster has no etcd of its own, so that its data is not saved before the upgrade"
                )
            return
        self._report.progress(f"{member.name}: saving etcd")
        server = K3sServer(member.shell, member.shell.machine.host)
        settings = server.settings()
        snapshot = bytearray()
        try:
            datastore.fetch_etcd(member.shell, settings, snapshot.extend, datastore.KEPT)
        except NodeFailed as error:
            raise error.reworded(f"{error.what}, so k3s is not upgraded", error.why, error.cure) from error
        token = server.file(f"{k3s_config.data_folder(settings)}/server/token") or ""
        self._report.hide(Secret(token.strip()))
        path = self._keep(member, bytes(snapshot), token)
        self._report.say(f"etcd is saved in {path}, its token beside it")

    def _keep(self, member: K3sMember, content: bytes, token: str) -> Path:
        """Raises NodeFailed if the snapshot cannot be written."""
        path = (
            self._context.folder / "snapshots" / f"{member.node.version}-{stamp(self._clock.now()).replace(':', '-')}"
        )
        what = "etcd cannot be saved on this machine, so k3s is not upgraded"
        try:
            make_folder(path.parent)
            write_whole(path, content)
            write_whole(path.with_name(f"{path.name}.token"), token)
            remove_older(path.parent, lambda name: name.removesuffix(".token")[-len("2026-12-22T03-00-00Z") :], KEPT)
        except OSError as error:
            raise NodeFailed(what, f"{path}: {error.strerror}", "make room there, then run again") from error
        return path


def _run(root: Sudo, words: Sequence[str]) -> None:
    result = root.run(words, timeout_s=COPY_TIMEOUT_S)
    if result.exit_code:
        why = f"{' '.join(words)}: {result.stderr.strip()[-300:] or f'exit code {result.exit_code}'}"
        raise NodeFailed(f"a command failed on {root.where}", why, "run again")
