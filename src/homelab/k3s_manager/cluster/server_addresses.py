"""Compares the addresses of the k3s servers with those that earlier runs saw and K3S_EXISTING_NODE_IP lists."""

from collections.abc import Collection, Sequence

from homelab.errors import Problem, run_hint
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.model import K3sFacts, K3sNode, KnownServer, VmFacts
from homelab.model.settings import Config, is_address
from homelab.runtime.invocation import command


class ServerAddresses:
    """Tracks address changes of the k3s servers.

    `seen` holds the servers to remember: those of this run, including their earlier addresses that are still listed.
    """

    def __init__(self, config: Config, servers: ServerPool) -> None:
        self._config = config
        self._servers = servers
        self.seen: tuple[KnownServer, ...] = ()

    def note(self, nodes: Sequence[K3sNode]) -> None:
        """Record the servers among the Nodes.

        Warn if K3S_EXISTING_NODE_IP lists an address that a server no longer has.
        """
        servers = [node for node in nodes if node.is_server]
        current = {address for node in servers for address in node.addresses}
        to_remember = []
        warnings = []

        for node in servers:
            stale = self._stale_addresses(self.remembered(node), current)
            to_remember.append(KnownServer(node.name, node.system_uuid, (*node.addresses, *stale)))
            if stale:
                new_addresses = ", ".join(address for address in node.addresses if address != node.name)
                warnings.append(f"{node.name} has moved from {', '.join(stale)} to {new_addresses}")

        managed_vms = {node.vm_name for node in self._config.nodes if node.is_enabled}
        expected_names = managed_vms | {node.name for node in servers}
        departed = [server for server in self._known_servers if server.name not in expected_names]
        for server in departed:
            if stale := self._stale_addresses(server.addresses, current):
                to_remember.append(server._replace(addresses=stale))
                warnings.append(f"{server.name} at {', '.join(stale)} has left the cluster")

        suggested = ",".join(node.ip_address or node.name for node in servers)
        cure = run_hint(f"Set K3S_EXISTING_NODE_IP to {suggested}, then update the kubeconfig:", command("kubeconfig"))
        for warning in warnings:
            self._servers.warn_once(Problem(f"K3S_EXISTING_NODE_IP: {warning}", cure=cure))
        self.seen = tuple(to_remember)

    def remembered(self, node: K3sNode) -> tuple[str, ...]:
        """Return the addresses that earlier runs saw for this Node, matched by UUID or, failing that, by name."""
        uuid = node.system_uuid
        matches = [server for server in self._known_servers if server.uuid == uuid and uuid]
        matches = matches or [server for server in self._known_servers if server.name == node.name]
        return matches[0].addresses if matches else ()

    def last_known(self, vm: VmFacts, cluster: K3sFacts) -> tuple[str, ...]:
        """Return the IP addresses of the VM's Node or, without one, those that earlier runs saw if it is a server."""
        earlier = (server for server in self._known_servers if server.uuid == vm.config.uuid)
        machine = cluster.node_of(vm) or next(earlier, None)
        return tuple(filter(is_address, machine.addresses)) if machine else ()

    @property
    def _known_servers(self) -> tuple[KnownServer, ...]:
        return self._servers.known.servers if self._servers.known else ()

    def _stale_addresses(self, earlier: Sequence[str], current: Collection[str]) -> tuple[str, ...]:
        """Return the earlier addresses that no server has now but K3S_EXISTING_NODE_IP still lists."""
        return tuple(
            address for address in earlier if address in self._config.k3s.existing_servers and address not in current
        )
