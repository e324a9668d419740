"""Sends each read through a connection that works, and caches the answers that several checks need."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.errors import lacks_cluster_files
from homelab.clients.proxmox.parsers import expect_list
from homelab.clients.proxmox.ssh_transport import SshTransport
from homelab.clients.proxmox.transport import Params, TargetUnreachable, parse_node
from homelab.errors import ChangedIdentity, HomelabError, NoNodeReached, Refused, Unreachable, or_none, run_hint
from homelab.runtime.clock import Clock

NOT_IMPLEMENTED = 501
CACHE_S = 1.0
"""Long enough for the checks of one phase, which run in parallel."""
Value = TypeVar("Value")


class Routes:
    """The connections to the hosts. Requests go to the node itself or, if it is unreachable, through any other node."""

    def __init__(self, links: Mapping[str, NodeConnection], clock: Clock) -> None:
        """Create a client from `links`, keyed by Proxmox host name."""
        self.links = links
        self._clock = clock
        self._cache: dict[tuple[str, ...], tuple[float, Any]] = {}

    def link(self, node: str) -> NodeConnection:
        """Return the connection to a node. Raises Unreachable if there is none."""
        if node not in self.links:
            raise Unreachable(f"node {node}", "homelab has no connection to it", f"Add {node} to .env as NODE_n.")
        return self.links[node]

    def uses_ssh(self, node: str) -> bool:
        """Return whether the next request to the node goes over SSH instead of the API."""
        return self.link(node).uses_ssh

    def uses_ssh_anywhere(self) -> bool:
        """Return whether any node uses SSH.

        A `pvesh` command takes seconds, while an API request takes milliseconds.
        """
        return any(link.uses_ssh for link in self.links.values())

    @property
    def any_connected_host(self) -> str:
        """The name of a host that can be asked about the whole cluster, or an empty string if there is none."""
        return next(iter(self.links), "")

    def root(self, node: str) -> SshTransport:
        """Return a root SSH connection to the node. Raises Unreachable."""
        return self.link(node).root

    def ssh_command(self, node: str) -> str:
        """Return the command prefix with which a user runs a command as root on a node, even one not in `.env`."""
        return self.links[node].ssh_command if node in self.links else f"ssh root@{node}"

    def has_root(self, node: str) -> bool:
        """Return whether logging in to the node as root over SSH works."""
        return or_none(lambda: self.root(node)) is not None

    def list_usable_hosts(self) -> list[str]:
        """Return the connected nodes, without those whose API has failed and that refuse the SSH login too."""
        return [node for node in self.links if not self.uses_ssh(node) or self.has_root(node)]

    def _read(self, node: str, path: str, params: Params | None = None, timeout_s: float = 30) -> Any:
        """Send a GET to the node itself, falling back to the other nodes. An empty `node` means any node."""
        links = sorted(self.links.values(), key=lambda link: link.node != node)  # the node's own link comes first
        return self._read_through(links, path, params, timeout_s)

    def _read_through(
        self, links: Sequence[NodeConnection], path: str, params: Params | None = None, timeout_s: float = 30
    ) -> Any:
        """Send a GET through the first connection that works, and return the response data.

        If the node that `path` refers to presents a changed certificate or host key, the request fails. Another node
        would only forward it to the same suspicious machine.
        """
        failure: HomelabError = NoNodeReached(f"GET {path}")

        for link in links:
            try:
                return link.call("GET", path, params, timeout_s=timeout_s)
            except Refused as error:
                if not lacks_cluster_files(error):
                    raise
                cure = run_hint(
                    f"Restart the cluster file system. On {link.node}, run:", "systemctl restart pve-cluster"
                )
                failure = error.reworded(error.what, error.why, cure)
                if parse_node(path) == link.node:  # any other node would forward the request to this one
                    raise failure from error
            except TargetUnreachable as error:  # the link works, so the fault lies with the node in the path
                raise error from failure
            except ChangedIdentity as error:
                if path.startswith(f"/nodes/{link.node}/"):
                    raise
                failure = error
            except Unreachable as error:
                failure = error

        raise failure

    def _read_optional(self, node: str, path: str) -> list[parsers.Row]:
        """Return the list from an endpoint, or an empty list on Proxmox versions that lack the endpoint."""
        try:
            return list(expect_list(self._read(node, path), f"GET {path}"))
        except Refused as error:
            if error.status == NOT_IMPLEMENTED:
                return []
            raise

    def _any_root(self) -> SshTransport:
        """Return a root SSH connection to the first node that accepts one."""
        failure: Unreachable = NoNodeReached("SSH to a host")
        for link in self.links.values():
            try:
                return link.root
            except Unreachable as error:
                failure = error
        raise failure

    def _cached(self, read: Callable[[], Value], *key: str, max_age_s: float = CACHE_S) -> Value:
        """Return the cached value for `key` if it is recent enough, and otherwise read it. Errors are not cached."""
        now = self._clock.now()
        read_at, value = self._cache.get(key, (-math.inf, None))
        if not 0 <= now - read_at < max_age_s:  # the age is negative if the clock was set back
            value = read()
            self._cache[key] = now, value
        return cast(Value, value)
