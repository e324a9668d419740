"""Recognizes an outage after `k3s-uninstall.sh`, which deletes the database and the volumes. Read-only."""

from collections.abc import Sequence
from itertools import compress

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.errors import or_none
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.data_disk.mount import are_mounted
from homelab.k3s_manager.service.install import read_unit_states
from homelab.model import K3sFacts, NodeFacts
from homelab.planning.servers.lost_servers import costs_quorum
from homelab.planning.specification.data_disk import uses_data_disk
from homelab.runtime.thread_pool import ThreadPool


def find(k3s: K3sManager, servers: Sequence[NodeFacts], cluster: K3sFacts) -> tuple[str, ...]:
    """Return the names of the servers from which k3s is gone, if the others have no quorum without them."""
    total = len(cluster.known_servers)
    if not total:  # a VM that only has a server's tag may never have had k3s
        return ()
    with ThreadPool() as pool:
        answers = pool.map(lambda server: or_none(lambda: _is_uninstalled(k3s, server)), servers)
        names = tuple(server.config.vm_name for server in compress(servers, answers))
    return names if costs_quorum(names, total) else ()


def _is_uninstalled(k3s: K3sManager, server: NodeFacts) -> bool:
    """Return whether both the data and the service are gone. Raises Failed."""
    shell = k3s.guests.connect_once(server.config, server.found)
    if checked.exists(SudoRunner(shell), f"{DEFAULT_DATA_DIR}/server"):
        return False
    if uses_data_disk(server.found.config) and not are_mounted(shell, "/var/lib/rancher"):  # the data may be intact
        return False
    return not read_unit_states(shell, server.config.vm_name)
