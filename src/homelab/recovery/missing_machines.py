"""Finds the machines that are missing: deleted, without their data, on a dead host, or outside Proxmox and silent.

Read-only. This sends no request while k3s responds and every VM is in reach.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.clients.tcp_probe import find_listening
from homelab.context import Context
from homelab.context.vm_inventory import VmInventory, read_inventory
from homelab.errors import Problem, or_none, run_hint
from homelab.health_checker.hosts import dead_hosts
from homelab.k3s_manager.membership.bootstrap import K3S_PORT
from homelab.model import Action, KnownCluster, KnownServer, NodeFacts, Obstacle, Plan, Verdict
from homelab.model.settings import is_address
from homelab.planning.servers.lost_servers import list_lost_servers, without_removed
from homelab.recovery.ranking import Loss
from homelab.runtime.invocation import command
from homelab.state.journal import has_left_k3s
from homelab.state.trust_store import ClusterStore


class MissingMachines(NamedTuple):
    loss: Loss
    """It does not have the copies and the backup yet."""
    cluster: KnownCluster | None
    dead_hosts: Mapping[str, str]
    """The host of each VM whose host is dead, by the VM's name."""
    outside: Sequence[KnownServer]
    """The servers outside Proxmox that do not respond."""
    inventory: VmInventory
    """Empty unless a host is offline, or a VM has lost its data."""


def find(context: Context, plan: Plan) -> MissingMachines:
    """Return what is missing, including the VMs that the plan leaves out."""
    nodes = plan.all_facts
    cluster = or_none(ClusterStore(context.state_dir).load)
    remembered = without_removed(cluster.servers if cluster else (), nodes)
    servers = [server for server in remembered if not has_left_k3s(context.journal, server.uuid)]
    is_k3s_down = _is_k3s_down(plan, servers)

    unseen = [node for node in nodes if _is_unseen(node, is_k3s_down=is_k3s_down)]
    # Proxmox lists the VMs of a host even after its removal from the cluster.
    hosts = [*(node.pve_host for node in unseen), *(row.node for row in context.pve.listed_vms)] if unseen else []
    is_any_offline = any(map(context.is_offline, hosts))
    emptied = {node.config.vm_name for node in nodes if node.has_lost_data}
    inventory = read_inventory(context.pve) if is_any_offline or emptied else VmInventory(())
    # A new computer remembers no servers, and has only the tags of the VMs.
    names = {server.name for server in servers} or dead_hosts.list_tagged_servers(context, inventory)

    dead = {}
    for block in (node.config for node in unseen):
        has_existed = block.vm_name in names or inventory.named(block.vm_name) or plan.k3s.node(block.vm_name)
        if has_existed and (host := dead_hosts.find_dead_host(context, block, inventory)):
            dead[block.vm_name] = host

    deleted = {node.config.vm_name for node in list_lost_servers(servers, nodes)}
    deleted |= {node.config.vm_name for node in unseen if node.verdict is Verdict.ABSENT}

    in_env = {node.k3s_name for node in nodes}
    # If no host responds either, this machine may be the one that is cut off.
    probes_others = is_k3s_down and bool(context.pve.links)
    others = [server for server in servers if server.name not in in_env] if probes_others else []
    silent = _list_silent(context, others)
    responding = {server.name for server in others if server not in silent}
    outside = [server for server in silent if _is_known_to_be_outside(context, server)]

    # A restored server has a database, but does not count towards the quorum until one was chosen.
    restored = {node.config.vm_name for node in nodes if node.obstacle is Obstacle.RESTORED_SERVERS}
    present = {node.config.vm_name for node in nodes if node.vm} - deleted - emptied
    missing = frozenset((*dead, *deleted, *emptied, *restored, *(server.name for server in outside)))
    loss = Loss(missing, frozenset(names), frozenset(names & (present | responding)), is_k3s_down)
    return MissingMachines(loss, cluster, dead, outside, inventory)


def _is_k3s_down(plan: Plan, servers: Sequence[KnownServer]) -> bool:
    """Return whether k3s does not respond, and the plan is not about to start the only server."""
    if not plan.k3s.failed_to_answer:
        return False
    if any(node.has_lost_data for node in plan.all_facts):  # a start of that VM would fail
        return True
    # If the plan starts a server although the only remembered one is gone, another computer has added it.
    return not (len(servers) == 1 and plan.is_k3s_started)


def _is_unseen(node: NodeFacts, *, is_k3s_down: bool) -> bool:
    """Return whether the block's VM was not found, although it should be there."""
    if node.vm or node.may_be_off:
        return False
    if is_k3s_down:  # a disabled server still counts towards the quorum
        return True
    return node.config.is_enabled


def _list_silent(context: Context, servers: Sequence[KnownServer]) -> list[KnownServer]:
    """Return the servers that accept a connection neither for SSH nor for k3s."""
    ports = (context.config.ssh.guest_port, K3S_PORT)
    addresses = [address for server in servers for address in server.addresses if is_address(address)]
    listening = {address for address, _ in find_listening([(address, port) for address in addresses for port in ports])}
    return [server for server in servers if listening.isdisjoint(server.addresses)]


def _is_known_to_be_outside(context: Context, server: KnownServer) -> bool:
    """Return False for a server that had no address to try, or that is a VM without a usable block in `.env`."""
    is_vm = any(row.name.lower() == server.name for row in context.pve.listed_vms)
    return any(map(is_address, server.addresses)) and not is_vm


def hold_back_new_vms(context: Context, plan: Plan) -> Plan:
    """Create no VM for a cluster that has lost its server VMs, unless a replacement or a restore has begun.

    Such a VM could not join, and would take the name and the VMID that a copy or a restore needs.
    """
    new = [node for node in plan.nodes if node.action is Action.CREATE and not node.facts.past.replacing]
    if context.config.request.is_restore:
        return plan
    if not (new and plan.k3s.failed_to_answer):  # nothing can be held back, so the requests of the search are saved
        return plan

    machines = find(context, plan)
    # A server outside Proxmox may only be out of reach, and the VMs can wait for it.
    missing_vms = machines.loss.missing - {server.name for server in machines.outside}
    if not machines.loss._replace(missing=missing_vms).is_cluster_lost:
        return plan

    why = "a new VM could not join a cluster that has lost its servers"
    cure = run_hint("To bring the cluster back, run:", command("recover"))
    nodes = []
    for node in plan.nodes:
        problem = Problem(f"VM {node.config.vm_name} is missing", why, cure)
        nodes.append(node._replace(action=Action.NOTHING, reason=why, problem=problem) if node in new else node)
    return plan._replace(nodes=tuple(nodes))
