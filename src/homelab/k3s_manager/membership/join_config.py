"""Puts together what k3s in a VM needs to join the cluster: token, address, version and settings."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from homelab.clients.kubernetes import url_at
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed
from homelab.k3s_manager.cluster import ca, k3s_config, roles
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.k3s_manager.cluster.shared_config import Inheritance, read_inheritance
from homelab.k3s_manager.cluster.tokens import BOOTSTRAP_FROM, Tokens, create_token, delete_token, read_tokens
from homelab.k3s_manager.membership import join_checks
from homelab.k3s_manager.service.download import Releases
from homelab.k3s_manager.service.install import JoinOrder
from homelab.model import K3sNode, NodePlan, VmFacts
from homelab.model.settings import Role, Secret, is_address
from homelab.runtime.invocation import command

OLDER_MINORS = 3
"""So many minor versions may a member be older than the servers. Source: Kubernetes' version skew policy."""


class Credentials(NamedTuple):
    """What a VM needs to join the cluster. `version` is that of an agent, `server_version` that of a server.

    `server_url` is K3S_SERVER_URL, else that of the server they were read from; `authorities` are CA fingerprints;
    `inherited` is what a new member takes over from that server.
    """

    tokens: Tokens
    version: str
    server_version: str
    script: str
    shared_flags: dict[str, object]
    server_url: str
    authorities: frozenset[str]
    inherited: Inheritance


class JoinOrders:
    """Makes the JoinOrder of each VM. Thread-safe."""

    def __init__(self, context: Context, servers: Servers, releases: Releases) -> None:
        self._context = context
        self._servers = servers
        self._releases = releases
        self._credentials: Credentials | HomelabError | None = None
        self._lock = threading.Lock()

    @contextmanager
    def order_for(self, plan: NodePlan, vm: VmFacts, role: Role, server_url: str) -> Iterator[JoinOrder]:
        """What k3s in the VM is told. The token of an agent is valid meanwhile."""
        credentials = self.credentials()
        name = plan.config.vm_name
        if role is Role.SERVER and credentials.inherited.has_datastore:
            server_url = ""
        with self._token_for(name, role) as token:
            yield JoinOrder(
                name,
                role,
                server_url,
                token,
                credentials.version if role is Role.AGENT else credentials.server_version,
                credentials.script,
                credentials.shared_flags,
                roles.zone(plan.config, vm.node),
                credentials.inherited,
            )

    @contextmanager
    def _token_for(self, name: str, role: Role) -> Iterator[Secret]:
        """The cluster's token for a server; for an agent a temporary one, deleted afterwards, if k3s supports that."""
        credentials = self.credentials()
        if role is Role.SERVER:
            yield credentials.tokens.server
        elif parse_version(credentials.version) < BOOTSTRAP_FROM:
            yield credentials.tokens.agent
        else:
            hide = self._context.report.hide
            token = self._servers.ask(lambda asked: create_token(asked, name, credentials.tokens, hide))
            try:
                yield token
            finally:
                self.delete_token_of(name)

    def delete_token_of(self, name: str) -> None:
        """Delete the agent's temporary token. Errors are ignored, since it expires after some minutes anyway."""
        with suppress(HomelabError):
            self._servers.ask(lambda asked: delete_token(asked, name))

    def server_url(self, name: str, shell: Shell) -> str:
        """Where this VM joins: K3S_SERVER_URL, else the first own address of a server that it reaches.

        k3s checks the name in the server's certificate, which has the addresses of its Node. K3S_EXISTING_NODE_IP may
        be another name of it, from DNS or ssh_config, or an address of a VPN or router.
        """
        url = self.credentials().server_url
        if self._context.config.k3s.server_url:
            return url
        servers = [node for node in self._servers.nodes() if node.is_server and node.name != name]
        own = [url_at(address) for node in servers for address in node.addresses if is_address(address)]
        own.sort(key=lambda one: one != url)  # the server that was asked first
        return next((one for one in own if self.leads_to_cluster(shell, one)), url)

    def leads_to_cluster(self, shell: Shell, url: str) -> bool:
        """Does a server of the cluster answer to the VM there?"""
        return bool(join_checks.read_vm_state(shell, url).authorities & self.credentials().authorities)

    def credentials(self) -> Credentials:
        """Read from a server once per run. After a failure, each later call raises the same HomelabError."""
        with self._lock:
            if self._credentials is None:
                try:
                    self._servers.check_agreement()
                    self._credentials = self._servers.ask(self._read_credentials)
                except HomelabError as error:
                    self._credentials = error
            if isinstance(self._credentials, HomelabError):
                raise self._credentials
            return self._credentials

    def forget_credentials(self) -> None:
        """They name the server to join at, which may be about to go."""
        with self._lock:
            self._credentials = None

    def versions(self) -> list[str]:
        """The releases of k3s that new members may need."""
        credentials = self.credentials()
        may_be_server = any(node.is_enabled and node.role is not Role.AGENT for node in self._context.config.nodes)
        is_etcd = may_be_server and any(one.is_etcd for one in self._servers.nodes())
        return list(dict.fromkeys([credentials.version, *([credentials.server_version] if is_etcd else [])]))

    def check_inheritance(self, name: str) -> None:
        """Raise NodeFailed if a new VM would lack what the one with this name has: the role of a server, or the VPN."""
        inherited = self.credentials().inherited
        node = self._servers.node(name)
        config = next((one for one in self._context.config.nodes if one.vm_name == name), None)
        if inherited.obstacle and node and node.is_server and config and config.role is not Role.AGENT:
            _, why, cure = inherited.obstacle.problem
            cure = f"{cure}; or, to have an agent in its place: {config.key('K3S_ROLE')}=agent"
            raise NodeFailed(f"{name} is a k3s server, and a new VM could not be one", why, cure)
        if inherited.has_vpn and node:
            raise self.lacking_vpn(name)

    def lacking_vpn(self, name: str) -> NodeFailed:
        """The error if the VM with this name reaches the other members by a VPN, which a new system would not have."""
        vm = next((row for row in self._context.pve.cluster_vms() if row.name.lower() == name), None)
        delete = command(f"delete-vm {vm.node} {vm.vmid}" if vm else "delete-vm NODE VMID")
        return NodeFailed(
            f"{name}: a new VM could not reach the other members",
            "they use Tailscale (vpn-auth), which a fresh Ubuntu does not have",
            f"to make it anew all the same: {delete}; then run again, and install Tailscale in the new VM",
        )

    def _read_credentials(self, asked: K3sServer) -> Credentials:
        authority_pem = asked.authority_pem()
        settings = asked.settings()
        tokens = read_tokens(asked, authority_pem, self._context.report.hide, k3s_config.data_folder(settings))
        nodes = asked.nodes()
        inherited = read_inheritance(asked, settings, nodes)
        self._context.report.hide(*inherited.secrets)
        shared_flags = dict(inherited.for_servers)
        if password := tokens.agent_password:
            self._context.report.hide(password)
            shared_flags["agent-token"] = password
        server_version = _lowest_version(asked, nodes)
        script = self._releases.install_script()
        version = self._version(server_version)
        server_url = self._context.config.k3s.server_url or url_at(asked.address)
        authorities = ca.fingerprints(authority_pem)
        return Credentials(tokens, version, server_version, script, shared_flags, server_url, authorities, inherited)

    def _version(self, lowest: str) -> str:
        """K3S_VERSION, else that of the servers. Raises NodeFailed if K3S_VERSION is newer, or too old."""
        wanted = self._context.config.k3s.version
        if wanted and parse_version(wanted) > parse_version(lowest):
            raise NodeFailed(
                f"K3S_VERSION={wanted} is newer than the cluster",
                f"the servers run {lowest}, and a newer member would not work with them",
                f"set K3S_VERSION to {lowest} or remove it, or upgrade the servers first",
            )
        if wanted and _is_too_old(parse_version(wanted), parse_version(lowest)):
            raise NodeFailed(
                f"K3S_VERSION={wanted} is too old for the cluster",
                f"the servers run {lowest}, and so old a member may get no network",
                f"set K3S_VERSION to {lowest} or remove it",
            )
        return wanted or lowest


def _lowest_version(asked: K3sServer, nodes: tuple[K3sNode, ...]) -> str:
    """The lowest version of the Ready servers. One without an agent has no Node, and says it itself."""
    servers = [node for node in nodes if node.is_server]
    versions = [node.version for node in servers if node.is_ready] or [node.version for node in servers]
    return min(versions, key=parse_version) if versions else asked.version()


def _is_too_old(version: tuple[int, ...], servers: tuple[int, ...]) -> bool:
    """Would the member get no network?

    Since Kubernetes 1.32 a node sees no others, which flannel of older k3s needs (k3s issues 11551, 12819).
    """
    return servers[1] - version[1] > OLDER_MINORS or version < (1, 31, 5) < (1, 32) <= servers
