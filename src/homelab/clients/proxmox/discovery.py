"""Finds the configured nodes by trying all their possible addresses in parallel, for up to five seconds.

An API that is silent beside an SSH that answers gets five more.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.api_transport import Api, ApiAddress, NotPinned
from homelab.clients.proxmox.connection import Link, OnFallback
from homelab.clients.proxmox.ssh_transport import Ssh
from homelab.clients.proxmox.tls import KnownCertificates, TlsTrust, Verifier
from homelab.clients.ssh.host_keys import cures_of
from homelab.clients.ssh.shell import Shells
from homelab.clients.tcp_probe import Endpoint, Probes
from homelab.errors import (
    FORBIDDEN,
    ChangedIdentity,
    HomelabError,
    Misunderstood,
    Problem,
    Refused,
    Silent,
    Unreachable,
)
from homelab.model import ClusterStatus, Member
from homelab.model.settings import Config, NodeConfig, Via, is_address
from homelab.runtime.clock import Clock
from homelab.runtime.invocation import is_on_macos

# --- configured nodes and cluster members -----------------------------------------------------------------------------


def find_member(node: NodeConfig, members: Iterable[Member]) -> Member | None:
    """The cluster member that a configured node refers to, by host name (without domain) or by address."""
    known = list(members)
    name = short_name(node).lower()
    by_name = [member for member in known if member.name.lower() == name]
    by_address = [member for member in known if member.address in (node.name, node.host)]
    return next(iter(by_name + by_address), None)


def name_of(node: NodeConfig, member: Member | None) -> str:
    """The node's Proxmox name if it is known, else the configured one."""
    return member.name if member else short_name(node)


def env_entry(node: NodeConfig) -> str:
    """The node's line in `.env`, such as `NODE_1=pve1`."""
    return f"{node.key('NODE')}={node.name}"


def is_in(status: ClusterStatus, member: Member | None) -> bool:
    """Does the member belong to this cluster? Compares addresses too, since two clusters may use the same names.

    Proxmox gives none for members that it has not heard since it booted.
    """
    if member is None:
        return False
    return any(one.name == member.name and one.address in ("", member.address) for one in status.members)


def not_in_cluster(node: NodeConfig, member: Member | None, status: ClusterStatus | None) -> Problem | None:
    """The problem of a reachable node that belongs to another cluster than the one of this run, if it does."""
    if status is None or is_in(status, member):
        return None
    return Problem(
        f"node {env_entry(node)} is not in the cluster",
        f"its members are {_names(status)}; one run serves one cluster",
        f"give it an .env of its own (--env FILE), or correct {node.key('NODE')} and {node.key('NODE_HOST')}",
    )


def not_a_member(node: NodeConfig, member: Member | None, status: ClusterStatus | None) -> Problem | None:
    """The problem of an unreachable node whose name the cluster does not have. None if it is configured by address."""
    if status is None or member or is_address(node.name):
        return None
    return Problem(
        f"node {env_entry(node)} is not in the cluster",
        f"there is no node of that name in the cluster: these are its nodes: {_names(status)}",
        f"correct {node.key('NODE')}; a host that is no member needs an .env of its own (--env FILE)",
    )


def with_node_keys(node: NodeConfig, cure: str) -> str:
    """Replace placeholder keys in a message by those of the node: KEY_n becomes KEY_1."""
    return re.sub(r"\b([A-Z_]+)_n\b", lambda key: node.key(key[1]), cure)


def _names(status: ClusterStatus) -> str:
    return ", ".join(sorted(member.name for member in status.members))


def configured_twice(node: NodeConfig, name: str, earlier: NodeConfig | None) -> Problem | None:
    """The problem of a second entry for the same node, which would get two VMs."""
    if earlier is None:
        return None
    return Problem(
        f"node {name} is configured twice",
        f"{env_entry(node)} is the node of {earlier.key('NODE')}",
        f"remove {node.key('NODE')} from .env, or correct it",
    )


def configured_hosts(node: NodeConfig, domain: str) -> list[str]:
    """The hosts to try for a node, in order: only NODE_HOST_n if it is set, else NODE_n with and without the domain."""
    if node.host:
        return [node.host]
    if is_address(node.name) or "." in node.name:
        return [node.name]
    return [*([f"{node.name}.{domain}"] if domain else []), node.name]


def short_name(node: NodeConfig) -> str:
    """NODE_n without its domain."""
    return node.name if is_address(node.name) else node.name.partition(".")[0]


# --- the search -------------------------------------------------------------------------------------------------------


Endpoints = tuple[Endpoint, ...]
"""The API and SSH ports of one host."""

GRACE_S = 0.25
"""How long to wait for a preferred address once another one has answered."""
NO_ROUTE = "no route to host"
LOCAL_NETWORK = "or allow your terminal in System Settings > Privacy & Security > Local Network"
"""macOS answers NO_ROUTE to programs without this permission."""


class FoundNodes(NamedTuple):
    """The nodes that were found. `config` has Proxmox' node names, which are the keys of `links` and `problems`.

    Members that have lost the cluster come last in `links`: what concerns all nodes is asked of the first one.
    All links belong to the cluster of `status`, so that its list of VMs covers all of them. `hidden` is set if SSH is
    used because the API token may not list the cluster's members. `silent` are the nodes that seem to be off.
    """

    config: Config
    links: Mapping[str, Link]
    status: ClusterStatus | None
    problems: Mapping[str, Problem]
    silent: frozenset[str] = frozenset()
    hidden: MembersHidden | None = None


class MembersHidden(Refused):
    """The API token may not list the cluster's members. `link` can be used to check its other privileges."""

    def __init__(self, refusal: Refused, link: Link) -> None:
        super().__init__(refusal.what, refusal.why, refusal.cure, status=refusal.status)
        self.link = link


def find_nodes(
    config: Config,
    *,
    via: Via,
    shells: Shells,
    on_fallback: OnFallback,
    clock: Clock,
    certificates: KnownCertificates | None = None,
) -> FoundNodes:
    """Connect to every configured node. A node gets a link, or a problem that says why it cannot be used.

    Addresses are tried in this order: NODE_HOST_n; NODE_n if it is an address or has a dot; NODE_n.NODE_DOMAIN; NODE_n;
    an entry of PVE_IPS whose server reports the node's name; the address that the cluster has for the node. Nodes of
    another cluster and duplicates get a problem.

    Raises Refused if no server lets us read the members (MembersHidden if the token lacks Sys.Audit on /). With --via
    auto and neither PROXMOX_CA_BUNDLE nor a fingerprint configured, SSH is used instead, as it is later for what the
    token may not do: earlier versions did so for such a configuration, whatever its token was good for.
    """
    is_strict = config.api.ca_bundle is not None or any(node.fingerprint for node in config.nodes)
    stands_in = via is Via.AUTO and not is_strict
    try:
        found = _Search(config, via, shells, on_fallback, clock, certificates).run()
        for link in found.links.values():
            link.may_use_root_instead = stands_in
        return found
    except Refused as refused:
        if not stands_in:
            raise
        found = _Search(config, Via.SSH, shells, on_fallback, clock, certificates).run()
        if not found.links:
            raise
        trouble = Unreachable(refused.what, refused.why, refused.cure)
        hidden = refused if isinstance(refused, MembersHidden) else None
    for node, link in found.links.items():
        link.trouble = trouble
        on_fallback(node, str(trouble))
    return found._replace(hidden=hidden)


@dataclass(slots=True)
class _Search:
    config: Config
    via: Via
    shells: Shells
    on_fallback: OnFallback
    clock: Clock
    certificates: KnownCertificates | None
    probes: Probes = field(default_factory=Probes)
    statuses: dict[Endpoints, ClusterStatus] = field(default_factory=dict)
    status_errors: dict[Endpoints, HomelabError] = field(default_factory=dict)
    api_errors: dict[Endpoint, Unreachable | Misunderstood] = field(default_factory=dict)
    answering_apis: dict[tuple[Endpoint, str | None], Api] = field(default_factory=dict)
    """Those that gave a status, by address and pinned fingerprint: their connections are used on."""

    def run(self) -> FoundNodes:
        nodes = self.config.nodes
        self.probes.start(endpoint for endpoints in self._places_to_ask() for endpoint in endpoints)
        self._read_first_status()
        hosts = {node.number: self._candidates(node) for node in nodes}
        self._try(hosts)
        self.probes.wait_until(lambda: all(self._is_settled(node, hosts[node.number]) for node in nodes), GRACE_S)
        members = {node.number: self._identify(node) for node in nodes}
        for node in nodes:
            if not self._has_open_port(node, hosts[node.number]):
                hosts[node.number] += self._other_addresses(node, name_of(node, members[node.number]))
        self.probes.wait_until(lambda: all(self._is_found_or_failed(node, hosts[node.number]) for node in nodes))
        self.probes.try_again([api for node in nodes for api in self._silent_apis(node, hosts[node.number])])
        return self._found(members, hosts)

    def _found(self, members: Mapping[int, Member | None], hosts: Mapping[int, Sequence[str]]) -> FoundNodes:
        """Build links and problems. A node of another cluster, or a duplicate, is named by its `.env` entry."""
        status = self._status(members.values())
        links: dict[str, Link] = {}
        problems: dict[str, Problem] = {}
        silent = set()
        renamed: dict[str, NodeConfig] = {}
        for node in self.config.nodes:
            member = members[node.number]
            name = name_of(node, member)
            earlier = renamed.get(name)
            try:
                link = self._link(node, name, hosts[node.number])
            except Unreachable as error:
                problem = configured_twice(node, name, earlier) or not_a_member(node, member, status) or error.problem
                name = env_entry(node) if earlier else name
                problems[name] = problem
                if isinstance(error, Silent) and problem == error.problem:
                    silent.add(name)
            else:
                if wrong := not_in_cluster(node, member, status) or configured_twice(node, name, earlier):
                    name = env_entry(node)
                    problems[name] = wrong
                else:
                    links[name] = link
            renamed[name] = node._replace(name=name)
        offline = {member.name for member in status.members if not member.is_online} if status else set()
        online_first = dict(sorted(links.items(), key=lambda item: item[0] in offline))
        return FoundNodes(
            replace(self.config, nodes=tuple(renamed.values())), online_first, status, problems, frozenset(silent)
        )

    # --- connection attempts ----------------------------------------------------------------------------------------

    def _try(self, hosts: Mapping[int, Sequence[str]]) -> None:
        """Start connecting to these hosts, given by node number."""
        tried = [(node, host) for node in self.config.nodes for host in hosts[node.number]]
        self.probes.start(endpoint for node, host in tried for endpoint in self._endpoints(node, host))

    def _endpoints(self, node: NodeConfig, host: str) -> Endpoints:
        """The endpoints of a host, preferred one first: API, then SSH, or only SSH with --via ssh."""
        api = () if self.via is Via.SSH else ((host, node.api_port),)
        return (*api, (host, node.ssh_port))

    def _is_settled(self, node: NodeConfig, hosts: Sequence[str]) -> bool:
        """Is it certain which host to use? The best one is open and all before it are closed, or everything is."""
        for endpoint in (self._endpoints(node, host)[0] for host in hosts):
            if not self.probes.is_done(endpoint) or self.probes.is_open(endpoint):
                return self.probes.is_open(endpoint)
        return self._is_all_tried(node, hosts)

    def _silent_apis(self, node: NodeConfig, hosts: Sequence[str]) -> list[Endpoint]:
        """Where the API has not answered although SSH has: the node is on, and one connection may just be slow."""
        probes = self.probes
        if self.via is Via.SSH or any(probes.is_open((host, node.api_port)) for host in hosts):
            return []
        apis = [(host, node.api_port) for host in hosts if probes.is_open((host, node.ssh_port))]
        return list(filter(probes.is_silent, apis))

    def _is_found_or_failed(self, node: NodeConfig, hosts: Sequence[str]) -> bool:
        return self._has_open_port(node, hosts) or self._is_all_tried(node, hosts)

    def _has_open_port(self, node: NodeConfig, hosts: Sequence[str]) -> bool:
        return any(self.probes.is_open(endpoint) for host in hosts for endpoint in self._endpoints(node, host))

    def _is_all_tried(self, node: NodeConfig, hosts: Sequence[str]) -> bool:
        return all(self.probes.is_done(endpoint) for host in hosts for endpoint in self._endpoints(node, host))

    # --- reading the cluster status --------------------------------------------------------------------------------

    def _read_first_status(self) -> None:
        """Read the cluster members from the first host that answers, or from the next one if that fails.

        An answer without quorum is kept, and the next host asked: it may come from a member that has lost the others.
        Raises Refused if all fail and one of them refused to answer.
        """
        probes = self.probes
        while not any(status.is_quorate for status in self.statuses.values()):
            probes.wait_until(lambda: self._to_ask(is_api=True) is not None or probes.all_done(), GRACE_S)
            probes.wait_until(lambda: self._to_ask() is not None or probes.all_done())
            next_one = self._to_ask(is_api=True) or self._to_ask()
            if next_one is None:
                break
            self._status_from(*next_one)
        refused = next((error for error in self.status_errors.values() if isinstance(error, Refused)), None)
        if refused is not None and not self.statuses:
            raise refused

    def _places_to_ask(self) -> dict[Endpoints, tuple[NodeConfig, str]]:
        """Where the status can be read: the hosts of each node, and the entries of PVE_IPS once for the same ports."""
        places: dict[Endpoints, tuple[NodeConfig, str]] = {}
        ports: set[tuple[int, int]] = set()
        for node in self.config.nodes:
            hosts = configured_hosts(node, self.config.node_domain)
            if (node.api_port, node.ssh_port) not in ports:
                ports.add((node.api_port, node.ssh_port))
                hosts += self.config.fallback_addresses
            for host in hosts:
                places.setdefault(self._endpoints(node, host), (node, host))
        return places

    def _to_ask(self, *, is_api: bool = False) -> tuple[NodeConfig, str] | None:
        """The next open host to read the status from; with `is_api` only one whose preferred endpoint is open."""
        for endpoints, place in self._places_to_ask().items():
            is_new = endpoints not in self.statuses and endpoints not in self.status_errors
            if is_new and any(map(self.probes.is_open, endpoints[:1] if is_api else endpoints)):
                return place
        return None

    def _status_from(self, node: NodeConfig, host: str) -> ClusterStatus | None:
        """The cluster status according to one host, read only once; None if that failed."""
        endpoints = self._endpoints(node, host)
        if endpoints not in self.statuses and endpoints not in self.status_errors:
            try:
                self.statuses[endpoints] = self._read_status(node, host)
            except (Unreachable, Misunderstood, Refused) as error:
                self.status_errors[endpoints] = error
        return self.statuses.get(endpoints)

    def _read_status(self, node: NodeConfig, host: str) -> ClusterStatus:
        """Read over the API, else over SSH. Raises the last error."""
        failure: Unreachable | Misunderstood = Unreachable(f"machine at {host}", "there is no way to ask it")
        if self.via is not Via.SSH and self.probes.is_open((host, node.api_port)):
            try:
                return self._read_status_over_api(node, (host, node.api_port))
            except NotPinned as error:
                failure = error
            except (Unreachable, Misunderstood) as error:
                failure = self.api_errors[host, node.api_port] = error
        if isinstance(failure, ChangedIdentity):
            raise failure
        if self.via is not Via.API and self.probes.is_open((host, node.ssh_port)):
            return read_cluster_status(self._ssh("", (host, node.ssh_port)))
        raise failure

    def _read_status_over_api(self, node: NodeConfig, endpoint: Endpoint) -> ClusterStatus:
        """Accepts the pinned certificate of any node, since an address of PVE_IPS may belong to any of them."""
        first, *others = dict.fromkeys(other.fingerprint for other in (node, *self.config.nodes))
        ssh_endpoint = (endpoint[0], node.ssh_port)
        is_closed = self.probes.is_done(ssh_endpoint) and not self.probes.is_open(ssh_endpoint)
        ssh = None if is_closed else self._ssh("", ssh_endpoint)

        def read(pin: str | None) -> ClusterStatus:
            api = self._api(endpoint, pin, None, ssh)
            try:
                status = read_cluster_status(api)
            except Refused as refusal:
                if refusal.status != FORBIDDEN:
                    raise
                raise MembersHidden(refusal, Link(node.name, api, ssh, self.via, self.on_fallback)) from refusal
            self.answering_apis[endpoint, pin] = api
            return status

        try:
            return read(first)
        except Unreachable as failure:
            for pin in others:
                with suppress(Unreachable):
                    return read(pin)
            raise failure

    def _ssh(self, name: str, endpoint: Endpoint) -> Ssh:
        """The SSH transport to an endpoint; `name` is the expected node name, empty if unknown."""
        return Ssh(name, self.shells.node(*endpoint), self.config.ssh.user)

    def _status(self, members: Collection[Member | None]) -> ClusterStatus | None:
        """The cluster of this run: the one with most of the configured nodes, or in a tie with the lowest NODE_n.

        Of its members' answers one with quorum is taken. A host without a cluster counts as a cluster with one node.
        """

        configured = [(member.name, member.address) if member else None for member in members]

        def rank(status: ClusterStatus) -> tuple[int, int, bool]:
            there = {(member.name, member.address) for member in status.members}
            own = [position for position, place in enumerate(configured) if place in there]
            return len(own), -min(own, default=0), status.is_quorate

        return max(self.statuses.values(), key=rank, default=None)

    def _members(self) -> list[Member]:
        """The members of all clusters that answered; first as those with quorum know them."""
        known = sorted(self.statuses.values(), key=lambda status: not status.is_quorate)
        return [member for status in known for member in status.members]

    # --- names and addresses -----------------------------------------------------------------------------------------

    def _identify(self, node: NodeConfig) -> Member | None:
        """The cluster member that a node refers to; None if it is unknown.

        A host of another cluster may have the same name as a member. So a host that answers at another address than
        the member's is asked for its own name.
        """
        member = find_member(node, self._members())
        for host in configured_hosts(node, self.config.node_domain):
            if member is None or not self._is_at(node, host, member.address):
                local = self._local_member(node, host)
                member = local if local and (member is None or local.name == member.name) else member
        return member

    def _is_at(self, node: NodeConfig, host: str, address: str) -> bool:
        return any(self.probes.address(endpoint) == address for endpoint in self._endpoints(node, host))

    def _local_member(self, node: NodeConfig, host: str) -> Member | None:
        """The member that answers at this host; None if the host is closed or does not say."""
        if not any(self.probes.is_open(endpoint) for endpoint in self._endpoints(node, host)):
            return None
        status = self._status_from(node, host)
        return next((member for member in status.members if member.is_local), None) if status else None

    def _candidates(self, node: NodeConfig) -> list[str]:
        """The hosts to try for a node, preferred ones first."""
        hosts = configured_hosts(node, self.config.node_domain)
        member = find_member(node, self._members())
        return list(dict.fromkeys([*hosts, member.address])) if member and member.address else hosts

    def _other_addresses(self, node: NodeConfig, name: str) -> list[str]:
        """Entries of PVE_IPS at which this node answers, although the cluster has another address for it."""
        local = {host: self._local_member(node, host) for host in self._unclaimed_addresses()}
        return [host for host, member in local.items() if member is not None and member.name == name]

    def _unclaimed_addresses(self) -> list[str]:
        """Entries of PVE_IPS that are not the address of any known cluster member."""
        known = {member.address for member in self._members()}
        return [host for host in self.config.fallback_addresses if host not in known]

    # --- links ---------------------------------------------------------------------------------------------------

    def _link(self, node: NodeConfig, name: str, hosts: Sequence[str]) -> Link:
        """A link with the transports that work. Raises Unreachable if none does that --via allows."""
        endpoint = self._ssh_endpoint(node, hosts)
        ssh = self._ssh(name, endpoint) if endpoint else None
        if self.via is not Via.SSH:
            try:
                return Link(name, self._usable_api(node, name, hosts, ssh), ssh, self.via, self.on_fallback)
            except ChangedIdentity:
                raise
            except Unreachable as trouble:
                if ssh is None or self.via is Via.API:
                    raise self._unreachable(node, name, hosts) from trouble
                self.on_fallback(name, str(trouble))
                link = Link(name, None, ssh, self.via, self.on_fallback)
                link.trouble = trouble
                return link
        if ssh is None:
            raise self._unreachable(node, name, hosts)
        return Link(name, None, ssh, self.via, self.on_fallback)

    def _ssh_endpoint(self, node: NodeConfig, hosts: Sequence[str]) -> Endpoint | None:
        """An open SSH port; else one that has not answered yet on a host whose API is open."""
        probes = self.probes
        pending = [
            host
            for host in hosts
            if probes.is_open((host, node.api_port)) and not probes.is_done((host, node.ssh_port))
        ]
        answering = [host for host in hosts if probes.is_open((host, node.ssh_port))]
        return next(((host, node.ssh_port) for host in (*answering, *pending)), None)

    def _usable_api(self, node: NodeConfig, name: str, hosts: Sequence[str], ssh: Ssh | None) -> Api:
        """The node's API transport. Raises Unreachable if its port is closed or an earlier request to it failed."""
        endpoint = next((endpoint for host in hosts if self.probes.is_open(endpoint := (host, node.api_port))), None)
        if endpoint is None:
            tried = "; ".join(f"{host}: {self.probes.trouble((host, node.api_port))}" for host in hosts)
            cure = f"on {name}: systemctl status pveproxy; or correct {node.key('NODE_HOST')} or PROXMOX_PORT"
            raise Unreachable(f"API of {name} on port {node.api_port}", tried, cure)
        trouble = self.api_errors.get(endpoint)
        if isinstance(trouble, ChangedIdentity):
            raise trouble
        if trouble is not None:
            raise Unreachable(f"API of {name}", trouble.why, with_node_keys(node, trouble.cure))
        if api := self.answering_apis.get((endpoint, node.fingerprint)):
            api.identify(node.number)
            return api
        return self._api(endpoint, node.fingerprint, node.number, ssh)

    def _api(self, endpoint: Endpoint, pin: str | None, number: int | None, ssh: Ssh | None) -> Api:
        """Build the API transport. `number` is None while the node is unknown; `ssh` verifies certificates.

        With PROXMOX_CA_BUNDLE, only that CA and certificates confirmed by the user are trusted.
        """
        token = self.config.api.token
        ca_bundle = self.config.api.ca_bundle
        if token is None:
            raise Unreachable(f"API at {endpoint[0]}", "there is no API_TOKEN", "set API_TOKEN, or use --via ssh")
        known = verifier = None
        if self.certificates:
            known = self.certificates.certificate(*endpoint, is_confirmed=ca_bundle is not None)
        if self.certificates and not ca_bundle:
            verifier = Verifier(self.certificates, ssh if self.via is Via.AUTO else None)
        return Api(ApiAddress(*endpoint, TlsTrust(ca_bundle, pin, known), number), token, self.clock, verifier)

    def _unreachable(self, node: NodeConfig, name: str, hosts: Sequence[str]) -> Unreachable:
        """The error with all attempts; hosts that answered with an error come first, as the most useful hint."""
        errors = self._status_errors_at(node, hosts)
        tried = [f"{host}: {error.why}" for host, error in errors.items()]
        tried += [error for host in hosts for error in self._connection_errors(node, host)]
        member = next((member for member in self._members() if member.name == name), None)
        offline = "; the cluster says that it is offline" if member and not member.is_online else ""
        services, api_port = ("ssh", "") if self.via is Via.SSH else ("pveproxy ssh", ", PROXMOX_PORT")
        ports = f"{node.key('NODE_HOST')}{api_port} or {node.key('SSH_PORT')}"
        cures = [with_node_keys(node, cure) for cure in cures_of(list(errors.values()))]
        if any(host in errors for host in hosts):
            cures = [*cures, f"or correct {ports}"]
        elif cures:
            cures = [*cures, f"or switch the node on, or correct {ports}"]
        elif not self.config.fallback_addresses and all(self._is_unresolved(node, host) for host in hosts):
            cures = [f"set {node.key('NODE_HOST')} to its IP address"]
        elif member and member.is_online:
            cures = [f"on {name}: systemctl status {services}; or correct {ports}"]
        else:
            cures = [f"switch the node on, or correct {ports}"]
        if is_on_macos() and any(NO_ROUTE in text for text in tried):
            cures = [*cures, LOCAL_NETWORK]
        places = [endpoint for host in hosts for endpoint in self._endpoints(node, host)]
        is_silent = (
            not errors
            and not any(map(self.probes.is_open, places))
            and (offline != "" or not all(map(self.probes.is_unresolved, places)))
        )
        kind = Silent if is_silent else Unreachable
        return kind(f"node {name} is not reached", "; ".join(tried) + offline, "; ".join(cures))

    def _is_unresolved(self, node: NodeConfig, host: str) -> bool:
        return all(map(self.probes.is_unresolved, self._endpoints(node, host)))

    def _connection_errors(self, node: NodeConfig, host: str) -> list[str]:
        """Why the ports of a host are closed; one line if its name cannot be resolved."""
        if self._is_unresolved(node, host):
            return [f"{host}: {self.probes.trouble(self._endpoints(node, host)[0])}"]
        closed = [endpoint for endpoint in self._endpoints(node, host) if not self.probes.is_open(endpoint)]
        return [f"{host} port {endpoint[1]}: {self.probes.trouble(endpoint)}" for endpoint in closed]

    def _status_errors_at(self, node: NodeConfig, hosts: Sequence[str]) -> dict[str, HomelabError]:
        """Failed status requests by host, for the node's hosts and for entries of PVE_IPS that may be the node's."""
        endpoints = {host: self._endpoints(node, host) for host in (*hosts, *self._unclaimed_addresses())}
        return {host: self.status_errors[place] for host, place in endpoints.items() if place in self.status_errors}


def read_cluster_status(transport: Api | Ssh) -> ClusterStatus:
    return parsers.cluster_status(transport.call("GET", "/cluster/status"))
