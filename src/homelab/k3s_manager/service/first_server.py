"""Keeps the server that created the cluster from creating an empty one if it loses its data."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from homelab.clients.kubernetes import build_api_url
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.context.signs import require_nobody_at_work
from homelab.errors import Failed
from homelab.guest.access.login import GuestAccess
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.service import install
from homelab.model import TAG_SERVER, K3sFacts, K3sNode, NodeFacts, VmFacts
from homelab.planning.schedule.signs import ScheduledStep, VmActivity
from homelab.state.records import first_server as record


def may_create_cluster(node: K3sNode) -> bool:
    """Return whether this is an etcd member that was started without a server to join."""
    return node.is_etcd and node.settings is not None and not node.settings.get("server")


def awaits_second_voter(nodes: Iterable[K3sNode]) -> bool:
    """Return whether etcd has another member, but none that the first server could join yet."""
    members = [node for node in nodes if node.is_etcd]
    return len(members) > 1 and sum(node.is_etcd_voter and node.is_ready for node in members) < 2


def point_to_other_server(shell: Shell, name: str, nodes: Iterable[K3sNode]) -> None:
    """Give this etcd member the address of another one and the token, unless it has an address. Raises Failed.

    No restart is needed. While k3s has its data, it starts even if that address does not respond.
    """
    others = (node for node in nodes if node.is_etcd_voter and node.is_ready and node.name != name)
    address = next((node.ip_address for node in others if node.ip_address), "")
    server = K3sServer.on(shell)
    if not address or (settings := server.settings()).get("server"):
        return
    if token := server.file(f"{k3s_config.data_dir_of(settings)}/server/token"):
        install.update_config(shell, {"server": build_api_url(address), "token": token.strip()})


def note_other_os(context: Context, vm: VmFacts, before: K3sFacts) -> None:
    """Make `protect` due if this VM, which has another OS, may be the first server."""
    node = before.node_of(vm)
    if TAG_SERVER in vm.config.tags and (node is None or may_create_cluster(node)):
        record.record_check_due(context.journal)


def protect(
    context: Context, servers: ServerPool, guests: GuestAccess, ready: Sequence[tuple[NodeFacts, VmFacts]]
) -> None:
    """Give the first server the address of another server to join, if it was rebuilt or another one has joined.

    `ready` are the VMs that can be logged in to, each as observed and as it is now. What cannot be done yet stays due
    for later runs.
    """
    if not record.is_check_due(context.journal):
        return

    vm_names = {block.vm_name for block in context.config.nodes if block.is_enabled}
    reachable = {facts.config.vm_name: (facts, vm) for facts, vm in ready}
    with suppress(Failed):
        nodes = servers.nodes()
        unprotected = {node.name for node in nodes if node.name in vm_names and may_create_cluster(node)}
        for name, (facts, vm) in reachable.items():
            if name in unprotected and TAG_SERVER in vm.config.tags and not facts.is_adopted:
                require_nobody_at_work(context, ScheduledStep.CHANGE, VmActivity(facts._replace(vm=vm)))
                point_to_other_server(guests.session(vm) or guests.connect(facts.config, vm), name, nodes)

        if unprotected <= reachable.keys() and not awaits_second_voter(nodes):
            record.record_checked(context.journal)
