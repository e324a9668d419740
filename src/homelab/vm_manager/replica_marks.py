"""Stores what later runs need in order to recognize a server that has a replica of its disks."""

from collections.abc import Iterable
from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed
from homelab.k3s_manager import K3sManager
from homelab.model import NodeFacts, Plan, Verdict, VmFacts
from homelab.planning.servers.replicas import is_migrating, with_replica_mark
from homelab.state import vm_notes
from homelab.state.records.server_hosts import record_host


def save_marks(context: Context, plan: Plan) -> Plan:
    """Write the mark of each new replica to its notes, where all machines see it. Return the plan with those VMs.

    Raises Failed if that fails for a VM that the plan changes. For any other, the next run tries again.
    """
    nodes = tuple(node._replace(facts=_save_mark(context, node.facts, is_needed=node.is_write)) for node in plan.nodes)
    return plan._replace(nodes=nodes)


def _save_mark(context: Context, node: NodeFacts, *, is_needed: bool) -> NodeFacts:
    if not (node.is_new_replica and node.vm and node.past.data_disk):
        return node
    try:
        context.cluster_lock.acquire()
        record = with_replica_mark(vm_notes.load(context.pve, node.vm), node.past.data_disk.replica_of)
        vm = vm_notes.save(context.pve, node.vm, record)
        record_host(context.journal, vm)
    except Failed:
        if is_needed:
            raise
        return node
    return node._replace(vm=vm, is_new_replica=False)


def record_hosts(context: Context, k3s: K3sManager, plan: Plan, usable: Iterable[VmFacts]) -> None:
    """Record the host of each server after a pass. `usable` adds the VMs that the pass has created.

    Nothing is recorded for a single server, or without a Proxmox cluster.
    """
    servers = {server.uuid for server in k3s.addresses.seen or (k3s.cluster.servers if k3s.cluster else ())}
    if len(servers) <= 1 or context.cluster is None:
        return

    vms = {vm.config.uuid: vm for vm in (*(node.vm for node in plan.all_facts if node.vm), *usable)}
    doubtful = (node for node in plan.all_facts if node.is_new_replica or node.verdict is Verdict.UNKNOWN)
    unsettled = {node.vm.config.uuid for node in doubtful if node.vm}
    with suppress(Failed):  # a healthy run does not depend on a writable journal
        for uuid, vm in vms.items():
            if uuid in servers - unsettled and not is_migrating(vm):
                record_host(context.journal, vm)
