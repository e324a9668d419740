"""Sets up what all parts of a run share: settings, connections, report, clock and state.

A node whose API does not answer is used over SSH for the rest of the run (clients/proxmox/connection.py); one that
answers on neither is in `unreached`, and only its own work fails.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.discovery import FoundNodes, MembersHidden, find_nodes
from homelab.clients.proxmox.vm_locks import Patience
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import Shells
from homelab.config.files import home
from homelab.context.cluster_lock import RunMarker
from homelab.context.privileges import all_missing
from homelab.context.trust import Identities, Questions
from homelab.errors import HomelabError, Locked, NoNodeReached, Problem, Refused, Unreachable
from homelab.model import ClusterStatus, RunResult
from homelab.model.settings import Config, Request, Secret, Via, VmRequest
from homelab.report import Report
from homelab.report.report import News
from homelab.runtime.clock import Clock, InterruptibleClock, start_thread
from homelab.state.directory import (
    Cluster,
    find_folder,
    folder_by_identity,
    holder,
    is_identified,
    locked,
    make_folder,
    note_cluster,
    owner,
)
from homelab.state.journal import Journal
from homelab.state.reported import is_lock_due, unreported
from homelab.state.trust_store import TrustStore

RELEASE_AFTER_CTRL_C_S = 1.0
"""How long to wait for the removal of the run marker after Ctrl-C."""


@dataclass(frozen=True, slots=True)
class Context:
    """What all parts of one run share.

    `config` has the nodes' names in Proxmox; `unreached` says why some nodes cannot be reached; `silent` ones seem to
    be off. `clock` ends every wait when the run is interrupted. `folder` holds the state of this Proxmox cluster. By
    `own_macs` a VM is known in which homelab itself runs.
    """

    config: Config
    pve: Proxmox
    shells: Shells
    report: Report
    clock: Clock
    journal: Journal
    marker: RunMarker
    folder: Path
    cluster: ClusterStatus | None = None
    own_macs: frozenset[str] = frozenset()
    unreached: Mapping[str, Problem] = field(default_factory=dict)
    silent: frozenset[str] = frozenset()

    @property
    def is_dry_run(self) -> bool:
        return self.journal.is_read_only

    @property
    def result(self) -> RunResult:
        """Return what the command has planned and achieved so far."""
        return self.report.result

    def asking(self, vms: Mapping[int, VmRequest]) -> Context:
        """Return a copy for a pass that carries out these requests and leaves all other VMs alone."""
        own = self.config.request
        request = Request(
            is_unattended=own.is_unattended, only=frozenset(vms), vms=vms, skips_setup_script=own.skips_setup_script
        )
        return replace(self, config=replace(self.config, request=request))


@contextmanager
def opened(config: Config, via: Via, report: Report, clock: Clock, *, is_dry_run: bool = False) -> Iterator[Context]:
    """Open the state and find the nodes; close all connections at the end.

    Raises Locked, before contacting any node, if another run is going on, except for a dry run.
    """
    report.secrets = secrets_in(config, report)
    report.dropped(config)
    identities = Identities(trust_store(report), None if is_dry_run else Questions(report), is_dry_run)
    cluster = _cluster(config)
    folder_by_name = state_folder(config)
    with (
        _journal_in(folder_by_name, clock, report, is_dry_run=is_dry_run) as first_journal,
        report.show_steps(clock.now),
        report.details(),
        shells_for(config, identities) as shells,
    ):
        report.news = _news(first_journal, config)
        with report.at_work(text="looking for the nodes"):
            found = _find_nodes(config, via, shells, report, clock, identities)
        pve = Proxmox(found.links, clock)
        if not is_identified(folder_by_name, cluster) or first_journal.unfinished():
            cluster = cluster._replace(identity=_identity(pve))
        folder = folder_by_identity(state_root(), folder_by_name, cluster)
        own_journal = None if folder == folder_by_name else _journal_in(folder, clock, report, is_dry_run=is_dry_run)
        with own_journal or nullcontext(first_journal) as journal:
            report.news = _news(journal, config)
            if not is_dry_run:
                note_cluster(folder, cluster)
            marker = RunMarker(pve, clock, journal.owner, report.note, journal)
            waiting = InterruptibleClock(clock, journal.interruption, report.refresh_steps)
            release_timeout_s = None
            try:
                yield Context(
                    config=found.config,
                    pve=Proxmox(found.links, clock, marker.write, Patience(waiting, report.progress)),
                    shells=shells,
                    report=report,
                    clock=waiting,
                    journal=journal,
                    marker=marker,
                    folder=folder,
                    cluster=found.status,
                    own_macs=own_macs(),
                    unreached=found.problems,
                    silent=found.silent,
                )
            except NoNodeReached:
                for problem in found.problems.values():
                    report.problem(problem)
                raise
            except KeyboardInterrupt:
                release_timeout_s = RELEASE_AFTER_CTRL_C_S
                raise
            finally:
                if not is_dry_run:
                    start_thread(marker.release, "marker").wait(release_timeout_s)


def _find_nodes(
    config: Config, via: Via, shells: Shells, report: Report, clock: Clock, identities: Identities
) -> FoundNodes:
    """Find the nodes. If the API token may not list them, the error names all privileges that it lacks."""

    def missing_privileges(hidden: MembersHidden) -> Refused:
        return all_missing(Proxmox({hidden.link.node: hidden.link}, clock), config, hidden)

    try:
        found = find_nodes(
            config, via=via, shells=shells, on_fallback=report.fallback, clock=clock, certificates=identities
        )
    except MembersHidden as hidden:
        raise missing_privileges(hidden) from hidden
    if found.hidden:
        refused = missing_privileges(found.hidden)
        for link in found.links.values():
            link.trouble = Unreachable(refused.what, refused.why, refused.cure)
    return found


def shells_for(config: Config, identities: Identities) -> Shells:
    """SSH connections to nodes, VMs and k3s servers, configured by .env and ssh_config."""
    ssh = config.ssh
    settings = SshSettings(ssh.user, ssh.key_path, ssh.known_hosts, home(), identities.store.known_hosts)
    return Shells(settings, identities.confirm_host_key)


def trust_store(report: Report) -> TrustStore:
    """The known host keys and certificates, in one store for all clusters: they are needed to identify the cluster."""
    store = TrustStore(state_root() / "trust")
    if problem := store.read_problem():
        report.warn(f"{problem}; {problem.cure}")
    return store


@contextmanager
def _journal_in(folder: Path, clock: Clock, report: Report, *, is_dry_run: bool) -> Iterator[Journal]:
    """The journal in a locked folder; a dry run neither creates nor locks it, and says that a run is going on.

    With --cron, `report` tells only once a day that another run holds the lock.
    """
    with ExitStack() as lock:
        if not is_dry_run:
            make_folder(folder)
            try:
                lock.enter_context(locked(folder, clock.now()))
            except Locked:
                report.news = lambda notices, _: notices if is_lock_due(folder, clock.now()) else ()
                raise
        elif running := holder(folder):
            report.warn(f"a run is going on ({running}): what follows will change")
        yield Journal(folder / "journal.jsonl", clock, is_read_only=is_dry_run, owner=owner(folder))


def _news(journal: Journal, config: Config) -> News:
    return lambda notices, examined: unreported(journal, notices, examined, is_told=config.request.is_unattended)


def _identity(pve: Proxmox) -> str:
    """Empty if it cannot be read; then the cluster is identified by its node names."""
    with suppress(HomelabError):
        return pve.cluster_identity()
    return ""


def state_folder(config: Config) -> Path:
    """That of the cluster with these names and addresses; Proxmox is not asked. Raises HomelabError."""
    return find_folder(state_root(), _cluster(config))


def _cluster(config: Config) -> Cluster:
    addresses = filter(None, (*config.fallback_addresses, *(node.host for node in config.nodes)))
    return Cluster(frozenset(node.name for node in config.nodes), frozenset(addresses))


def secrets_in(config: Config, report: Report) -> tuple[Secret, ...]:
    """The values to redact. A password equal to the user name is left out, since redacting it would hide the name."""
    token = config.api.token
    password = config.guest.password
    if password and password.reveal() == config.guest.user:
        report.warn("CLOUD_PASSWORD is the same as CLOUD_USER: anybody can guess it")
        password = None
    return tuple(filter(None, (token.secret if token else None, password, *config.messages)))


def own_macs() -> frozenset[str]:
    """The MAC addresses of this machine, in upper case; none where the system does not list them, as on macOS."""
    found = set()
    for file in Path("/sys/class/net").glob("*/address"):
        with suppress(OSError):
            found.add(file.read_text().strip().upper())
    return frozenset(found - {"", "00:00:00:00:00:00"})


def state_root() -> Path:
    """$XDG_STATE_HOME/homelab, with a folder for each cluster. A relative path is ignored."""
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    return (given if given.is_absolute() else home() / ".local" / "state") / "homelab"


def cache_folder() -> Path:
    """$XDG_CACHE_HOME/homelab, for downloaded files."""
    return Path(os.environ.get("XDG_CACHE_HOME") or home() / ".cache") / "homelab"
