"""Compares the addresses of the k3s servers with those that earlier runs saw and K3S_EXISTING_NODE_IP lists."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.model import K3sNode, KnownServer
from homelab.model.settings import Config, is_address
from homelab.runtime.invocation import command


class ServerAddresses:
    """`seen` are the servers to remember: those of this run, with their earlier addresses that are still listed."""

    def __init__(self, config: Config, servers: Servers) -> None:
        self._config = config
        self._servers = servers
        self.seen: tuple[KnownServer, ...] = ()

    def note(self, nodes: Sequence[K3sNode]) -> None:
        """Note the servers among the Nodes; warn if K3S_EXISTING_NODE_IP lists an address where none is any more."""
        servers = [node for node in nodes if node.is_server]
        current = {address for node in servers for address in node.addresses}
        seen = []
        warnings = []
        for node in servers:
            left = self._left_behind(self.remembered(node), current)
            seen.append(KnownServer(node.name, node.system_uuid, (*node.addresses, *left)))
            if left:
                place = ", ".join(address for address in node.addresses if address != node.name)
                warnings.append(f"{node.name} is no longer at {', '.join(left)} but at {place}")
        wanted = {node.vm_name for node in self._config.nodes if node.is_enabled}
        for server in (one for one in self._known if one.name not in wanted | {node.name for node in servers}):
            if left := self._left_behind(server.addresses, current):
                seen.append(server._replace(addresses=left))
                warnings.append(f"{server.name} at {', '.join(left)} has left the cluster")
        now = ",".join(next(filter(is_address, node.addresses), node.name) for node in servers)
        cure = f"set it to {now}; {command('kubeconfig')} renews the kubeconfig"
        for warning in warnings:
            self._servers.warn_once(f"K3S_EXISTING_NODE_IP: {warning}; {cure}")
        self.seen = tuple(seen)

    def remembered(self, node: K3sNode) -> tuple[str, ...]:
        """The addresses that earlier runs saw on the machine with this UUID, else on the one with this name."""
        uuid = node.system_uuid
        same = [one for one in self._known if one.uuid == uuid and uuid]
        same = same or [one for one in self._known if one.name == node.name]
        return same[0].addresses if same else ()

    @property
    def _known(self) -> tuple[KnownServer, ...]:
        return self._servers.known.servers if self._servers.known else ()

    def _left_behind(self, before: Sequence[str], current: Collection[str]) -> tuple[str, ...]:
        """Those of a server's earlier addresses that K3S_EXISTING_NODE_IP still lists."""
        return tuple(one for one in before if one in self._config.k3s.existing_servers and one not in current)
