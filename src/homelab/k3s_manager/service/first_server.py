"""Keeps the server that created the cluster from creating an empty one if it loses its data."""

from collections.abc import Iterable

from homelab.clients.kubernetes import build_api_url
from homelab.clients.ssh.shell import Shell
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.service import install
from homelab.model import K3sNode


def may_create_cluster(node: K3sNode) -> bool:
    """Return whether this is an etcd member that was started without a server to join."""
    return node.is_etcd and node.settings is not None and not node.settings.get("server")


def awaits_second_voter(nodes: Iterable[K3sNode]) -> bool:
    """Return whether etcd has another member, but none that the first server could join yet."""
    members = [node for node in nodes if node.is_etcd]
    return len(members) > 1 and sum(node.is_etcd_voter and node.is_ready for node in members) < 2


def point_to_other_server(shell: Shell, name: str, nodes: Iterable[K3sNode]) -> None:
    """Give this etcd member the address of another one and the token, unless it has an address. Raises HomelabError.

    No restart is needed. While k3s has its data, it starts even if that address does not respond.
    """
    others = (node for node in nodes if node.is_etcd_voter and node.is_ready and node.name != name)
    address = next((node.ip_address for node in others if node.ip_address), "")
    server = K3sServer.on(shell)
    if not address or (settings := server.settings()).get("server"):
        return
    if token := server.file(f"{k3s_config.data_dir_of(settings)}/server/token"):
        install.update_config(shell, {"server": build_api_url(address), "token": token.strip()})
