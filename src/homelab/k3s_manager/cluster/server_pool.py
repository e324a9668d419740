"""Selects a k3s server of the right cluster, and identifies that cluster by its CA."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import TypeVar

from homelab.clients.proxmox.queries import LIST_INTERFACES, interfaces_in
from homelab.clients.ssh.host_keys import ChangedHostKey, KeyRefused, UnknownHostKey, cures_of
from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, Interrupted, NodeFailed, Problem, Refused, TimedOut, Undecided, Unreachable
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.agent_discovery import GuestServers
from homelab.k3s_manager.cluster.server import Answer, K3sServer
from homelab.k3s_manager.cluster.vm_membership import MembershipReader, is_cluster_of_vms
from homelab.model import K3sNode, KnownCluster, KnownServer
from homelab.model.settings import K3sConfig
from homelab.runtime.invocation import command

K3S_FAILURES = (Undecided, TimedOut, Refused)
SERVER_FAILURES = (Unreachable, *K3S_FAILURES)
"""Errors of one server, after which another one is worth a try."""
SILENT_S = 20
"""After so long without a report a machine is silent: it reports every 10 s."""
NOTICED_WITHIN_S = 90
"""So long may a Node be Ready after its machine went off, or after k3s came back: Kubernetes waits 50 s, longer if that
machine led it."""
Result = TypeVar("Result")


@dataclass(slots=True)
class Servers:
    """Runs commands on one server of the cluster, and switches to another one when it fails. Thread-safe.

    `connect` returns a shell for an address. `known` is the cluster remembered from earlier runs; if that could not be
    read, `memory_error` says why, and no server is accepted. `cluster` is the cluster of this run, set as soon as a
    server has been accepted. `is_api_foreign`: the Kubernetes API at a configured address is that of another cluster.
    """

    config: K3sConfig
    connect: Callable[[str], Shell]
    guests: GuestServers
    known: KnownCluster | None
    memberships: MembershipReader
    warn: Callable[[str], None]
    memory_error: HomelabError | None = None
    cluster: KnownCluster | None = None
    is_api_foreign: bool = False
    _server: K3sServer | None = None
    _warnings: set[str] = field(default_factory=set)
    _skipped: set[str] = field(default_factory=set)
    _reports: dict[str, float | None] = field(default_factory=dict)
    _lock: threading.RLock = field(default_factory=threading.RLock)

    @property
    def ca_hash(self) -> str:
        """Of the cluster of this run; empty until a server has been accepted."""
        return self.cluster.ca_hash if self.cluster else ""

    def look(self) -> tuple[K3sServer, Answer]:
        """The current server and its state; selects a server first if there is none yet."""
        with self._lock:
            if self._server is None:
                self._server, answer = self._choose()
                return self._server, answer
        return self.ask(lambda server: (server, server.look()))

    def ask(self, request: Callable[[K3sServer], Result]) -> Result:
        """Run a request on the current server; if that server fails, repeat it once on another one."""
        server = self._current_server()
        try:
            return request(server)
        except SERVER_FAILURES as failure:
            if len(self.config.existing_servers) == 1 and not self._unlisted_servers():
                raise
            try:
                other = self._replace_server(server, failure)
            except Interrupted:
                raise
            except HomelabError:
                raise failure from None  # what the server said, not that the others are gone
            return request(other)

    def is_unlisted(self, server: K3sServer) -> bool:
        """Is it known only from earlier runs, and not listed in K3S_EXISTING_NODE_IP?"""
        return server.address in self._unlisted_servers()

    def nodes(self) -> tuple[K3sNode, ...]:
        return self.ask(lambda server: server.nodes())

    def node(self, name: str) -> K3sNode | None:
        return next((node for node in self.nodes() if node.name == name), None)

    def node_of(self, uuid: str) -> K3sNode | None:
        """The Node of the machine with this system UUID; None also if no cluster is configured."""
        nodes = self.nodes() if self.config.is_join_wanted else ()
        return next((node for node in nodes if node.system_uuid == uuid), None)

    def boot_id(self, uuid: str) -> str:
        """Which boot of the machine with this system UUID its Node is from; empty if it has no Node."""
        node = self.node_of(uuid)
        return node.boot_id if node else ""

    def is_silent(self, node: str) -> bool:
        """Has the Node's machine stopped reporting to k3s? It may still be Ready. Raises HomelabError, ValueError.

        Clocks may differ, so a machine that has reported since the last call is not silent.
        """
        reported_at, now = self.ask(lambda server: (server.last_report(node), server.time_s()))
        before = self._reports.get(node, reported_at)
        self._reports[node] = reported_at
        return reported_at is not None and reported_at == before and now - reported_at > SILENT_S

    def keep_away_from(self, name: str) -> None:
        """Stop using the server with this host name, which is about to go. Raises if no other server answers."""
        server = self._current_server()
        if server.look().host_name == name:
            self._replace_server(server, leaving=name)

    def check_agreement(self) -> None:
        """Raise NodeFailed if K3S_EXISTING_NODE_IP lists servers of different clusters.

        If earlier runs remember the right cluster, only warn about servers of another one.
        """
        server, answer = self.look()
        fingerprints = ca.fingerprints(answer.authority_pem)
        for address in self.config.existing_servers:
            if address == server.address:
                continue
            try:
                other_fingerprints = ca.fingerprints(self._by_ssh(address).authority_pem())
            except HomelabError:
                continue
            if fingerprints & other_fingerprints:
                if self._has_other_data(address, answer):
                    if self.known is None or not self.known.uid:
                        raise _begun_anew(f"{server.address} or {address}")
                    self.warn_skipped({address: _begun_anew(address)}, f"{answer.host_name} is asked")
                continue
            if self.known is None:
                raise _different_clusters(f"{server.address} and {address} show different CAs")
            why = {address: "it shows the CA of another cluster"}
            self.warn_skipped(why, f"{answer.host_name} is asked, at {server.address}")

    def _has_other_data(self, address: str, answer: Answer) -> bool:
        """Is another cluster there, although its CA is the same? False if that cannot be read."""
        with suppress(HomelabError):
            return answer.uid not in ("", self._by_ssh(address).uid())
        return False

    def warn_skipped(self, failures: Mapping[str, HomelabError | str], asked: str) -> None:
        """Warn once per run about each address that was skipped; `asked` says which server is used instead."""
        for address, error in failures.items():
            if address not in self._skipped:
                self._skipped.add(address)
                cure = f"; try: {error.cure}" if isinstance(error, KeyRefused) else ""
                self.warn(f"K3S_EXISTING_NODE_IP: {address} is not used ({error}); {asked}{cure}")

    def unreachable_servers(self) -> tuple[Problem, ...]:
        """One problem for each listed server that cannot be asked; none if only one server is listed."""
        listed = self.config.existing_servers
        if len(listed) <= 1:
            return ()
        problems = []
        for address in listed:
            try:
                self._by_ssh(address).authority_pem()
            except HomelabError as error:
                what = f"the k3s server at {address} cannot be asked, another one can"
                problems.append(Problem(what, str(error), error.cure or "check K3S_EXISTING_NODE_IP"))
        return tuple(problems)

    def warn_once(self, sentence: str) -> None:
        if sentence not in self._warnings:
            self._warnings.add(sentence)
            self.warn(sentence)

    def wrong_cluster_error(self, address: str, answer: Answer) -> HomelabError | None:
        """Why the server at this address must not be used; None if it belongs to our cluster, which is then noted."""
        if self.memory_error:
            return self.memory_error
        seen = KnownCluster(ca.cluster_ids(answer.authority_pem), uid=answer.uid)
        with self._lock:
            expected = self.cluster or self.known
            if expected and expected.is_same_as(seen):
                if expected.has_other_data(seen):
                    return _begun_anew(address)
                self.cluster = expected.seen_as(seen)
                return None
            vms = () if self.cluster else self.memberships.read()
            if self.cluster is None and is_cluster_of_vms(seen, answer.nodes, self.known, vms):
                self.cluster = seen
                return None
        if self.cluster and self.known is None:
            return _different_clusters(f"{address} shows another CA than the server that was asked before")
        hashes = {expected.ca_hash} if expected else {vm.ca_hash for vm in vms if vm.ca_hash}
        return _another_cluster(f"{address} shows the CA {seen.ca_hash}", " and ".join(sorted(hashes)))

    def first_answering(self) -> tuple[str, KnownCluster]:
        """Address and cluster of the first server that answers, whichever cluster it belongs to."""
        failures: dict[str, HomelabError] = {}
        for server in self._candidates(failures):
            try:
                found = KnownCluster(ca.cluster_ids(server.authority_pem()))
            except HomelabError as error:
                failures[server.address] = error
                continue
            with suppress(HomelabError):
                found = found._replace(uid=server.uid())
            return server.address, found
        raise _no_server_error(failures, self._unlisted_servers())

    def _current_server(self) -> K3sServer:
        with self._lock:
            if self._server is None:
                self._server, _ = self._choose()
            return self._server

    def _replace_server(
        self, current: K3sServer, failure: HomelabError | None = None, *, leaving: str = ""
    ) -> K3sServer:
        """Select another server, unless a different thread has done so already. Raises if none is left.

        The current one has failed, or is the machine with the host name `leaving`, which may have other addresses too.
        """
        with self._lock:
            if self._server in (None, current):
                self._server, _ = self._choose(current, failure, leaving)
            return self._server

    def _choose(
        self, excluded: K3sServer | None = None, failure: HomelabError | None = None, leaving: str = ""
    ) -> tuple[K3sServer, Answer]:
        if self.memory_error:
            raise self.memory_error
        failures: dict[str, HomelabError] = {}
        unlisted = self._unlisted_servers()
        for server in chain(self._candidates(failures), self._remembered_candidates(failures)):
            if excluded and excluded.address == server.address:
                if failure:
                    failures[server.address] = failure
                continue
            try:
                answer = server.look()
            except HomelabError as error:
                failures[server.address] = error
                continue
            if leaving and answer.host_name == leaving:
                continue
            if wrong_cluster := self.wrong_cluster_error(server.address, answer):
                failures[server.address] = wrong_cluster
                continue
            way = " through its guest agent" if server.address in failures else f", at {server.address}"
            skipped = {address: error for address, error in failures.items() if address not in unlisted}
            self.warn_skipped(skipped, f"{answer.host_name} is asked{way}")
            return server, answer
        moved = self._moved_to(failures)
        if self.known and len(moved) >= len(self.config.existing_servers):
            raise _moved_error(self.known.servers, moved)
        # `trust` asks only about the host keys of listed servers, so that an unknown one is no failure to tell of
        to_list = {address: name for address, name in unlisted.items() if _is_worth_listing(failures.get(address))}
        raise _no_server_error({one: failures[one] for one in failures if one not in to_list}, to_list, moved)

    def _moved_to(self, failures: Mapping[str, HomelabError]) -> list[str]:
        """Addresses of machines that can be logged in to, where k3s fails and earlier runs saw no server."""
        if not (self.known and self.known.servers):
            return []
        before = {address for server in self.known.servers for address in server.addresses}
        failing = [address for address, error in failures.items() if isinstance(error, K3S_FAILURES)]
        return [one for one in failing if one not in before and not self._has_kept_address(one, before)]

    def _has_kept_address(self, listed: str, before: Collection[str]) -> bool:
        """Has the machine one of the addresses of `before`, reached by a name or through a VPN? True if unknown."""
        if listed not in self.config.existing_servers:  # found by its UUID, where it is now
            return False
        try:
            interfaces = interfaces_in(self.connect(listed).run(LIST_INTERFACES).stdout)
        except HomelabError:
            return True
        return not interfaces or any(one in before for interface in interfaces for one in interface.addresses)

    def _candidates(self, failures: dict[str, HomelabError]) -> Iterator[K3sServer]:
        """The listed servers over SSH; then, for those that failed, VMs found through their guest agent.

        Adds the SSH errors to `failures`. An address that refuses SSH is looked for among the VMs, and so is a server
        of earlier runs that has another address by now.
        """
        for address in self.config.existing_servers:
            try:
                yield self._by_ssh(address)
            except Unreachable as error:
                failures[address] = error
        without_ssh = {address for address, error in failures.items() if _is_ssh_unreachable(error)}
        moved_uuids = {
            server.uuid
            for server in (self.known.servers if self.known else ())
            if failures.keys() & {*server.addresses, server.name}
        }
        if without_ssh or moved_uuids:
            yield from self.guests.find(without_ssh, moved_uuids)

    def _remembered_candidates(self, failures: dict[str, HomelabError]) -> Iterator[K3sServer]:
        """The unlisted servers of earlier runs, over SSH, if those of `failures` are only out of order.

        None if one of them may be another machine or belong to another cluster: that has to stop the run.
        """
        if self.is_api_foreign or not all(map(_is_out_of_order, failures.values())):
            return
        for address in self._unlisted_servers():
            try:
                yield self._by_ssh(address)
            except Unreachable as error:
                failures[address] = error

    def _by_ssh(self, address: str) -> K3sServer:
        shell = self.connect(address)
        try:
            shell.connect()
        except Unreachable as error:
            through_agent = self.guests.command_to_add_key(address, error) if isinstance(error, KeyRefused) else ""
            cure = through_agent or f"check K3S_EXISTING_NODE_IP; {error.cure}"
            raise error.reworded(error.what, error.why, cure) from error
        return K3sServer(shell, address)

    def _unlisted_servers(self) -> dict[str, str]:
        """Names of the remembered servers that K3S_EXISTING_NODE_IP does not list, by address."""
        servers = self.known.servers if self.known else ()
        listed = set(self.config.existing_servers)
        return {
            one.addresses[0]: one.name for one in servers if one.addresses and not listed & {*one.addresses, one.name}
        }


def _different_clusters(why: str) -> NodeFailed:
    return NodeFailed(
        "the addresses in K3S_EXISTING_NODE_IP lead to different clusters",
        why,
        "leave only servers of the right cluster in K3S_EXISTING_NODE_IP",
    )


def _begun_anew(address: str) -> NodeFailed:
    """A server that lost its data keeps its CA, and starts an empty cluster."""
    return NodeFailed(
        f"the k3s server at {address} has the CA of the VMs' cluster, but other data",
        "k3s lost its data there, and started an empty cluster",
        "list only servers of the old cluster in K3S_EXISTING_NODE_IP; if that is gone for good: "
        f"{command('forget-cluster')}",
    )


def _another_cluster(shown: str, known: str) -> NodeFailed:
    return NodeFailed(
        "K3S_EXISTING_NODE_IP leads to another k3s cluster",
        f"{shown}, that of the VMs has {known}" if known else f"{shown}, and no VM is a member there",
        f"set K3S_EXISTING_NODE_IP to a server of the VMs' cluster; if that was rebuilt: {command('forget-cluster')}",
    )


def _is_ssh_unreachable(error: HomelabError) -> bool:
    """A host key that is unknown or has changed does not count: going around it would defeat the check."""
    return isinstance(error, Unreachable) and not isinstance(error, UnknownHostKey | ChangedHostKey)


def _is_out_of_order(error: HomelabError) -> bool:
    """Does the server, or k3s on it, not answer? Nothing says that it is another machine or cluster."""
    return _is_ssh_unreachable(error) or isinstance(error, K3S_FAILURES)


def _is_worth_listing(failure: HomelabError | None) -> bool:
    """Could an unlisted server help if it were listed: was it not asked, or is only its host key unknown?"""
    return failure is None or isinstance(failure, UnknownHostKey)


def _moved_error(servers: Sequence[KnownServer], moved: Sequence[str]) -> Unreachable:
    """All listed servers have new addresses (`moved`), with which etcd does not start. `servers` are as remembered."""
    before = ", ".join(f"{one.name} {one.addresses[0]}" for one in servers if one.addresses)
    otherwise = "if it cannot"
    if len(servers) > len(moved):
        otherwise = "or set K3S_EXISTING_NODE_IP to a server that has kept its address; if none has"
    return Unreachable(
        "no k3s server of K3S_EXISTING_NODE_IP can be asked",
        f"the address has changed (now {', '.join(moved)}), and k3s does not answer there",
        f"have your router give the old addresses again, which k3s needs: {before}; {otherwise}: "
        'RUNBOOK.md, "All k3s servers have new addresses"',
    )


def _no_server_error(
    failures: Mapping[str, HomelabError], unlisted: Mapping[str, str], moved: Sequence[str] = ()
) -> HomelabError:
    """One failure as it is, several joined into one error.

    `unlisted` are the names of other servers by address, suggested in the cure. `moved` are the present addresses of
    servers that had another.
    """
    errors = list(failures.values())
    cures = cures_of(errors)
    if moved:
        now = ", ".join(moved)
        cures.append(
            f"if the servers got new addresses ({now}): have your router give them the old ones, in its old network if "
            "that is another now: k3s needs them"
        )
    if unlisted:
        others = ", ".join(f"{name} at {address}" for address, name in unlisted.items())
        cures.append(f"or set K3S_EXISTING_NODE_IP to another server of the cluster: {others}")
    cure = "; ".join(cures)
    match errors:
        case [Unreachable() as error]:
            return error.reworded(error.what, error.why, cure)
        case [Undecided() | TimedOut() | Refused() as error]:
            return Unreachable(error.what, error.why, cure)
        case [error]:
            return error
    why = "; ".join(map(str, errors)) or "there is no other one"
    return Unreachable("no k3s server of K3S_EXISTING_NODE_IP can be asked", why, cure)
