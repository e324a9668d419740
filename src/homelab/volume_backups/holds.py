"""Protects the last archive from before a loss, so that the backups of what is left do not replace it."""

from collections.abc import Mapping
from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed
from homelab.k3s_manager.workloads import pod_health
from homelab.model import NodeFacts, Plan, VmFacts
from homelab.state.records import backup_holds
from homelab.volume_backups.reader import ArchiveReader, DataReader


def protect_after_pass(context: Context, plan: Plan, vms: Mapping[int, VmFacts]) -> None:
    """Handle the recorded losses of these VMs, which are keyed by the number of their block."""
    for node in (node for node in plan.nodes if node.config.number in vms):
        with suppress(Failed):  # the next run tries again, and no backup replaces the archive until then
            _protect_if_due(context, node.config.vm_name, vms[node.config.number])


def protect_if_directory_is_gone(data: DataReader, node: NodeFacts) -> None:
    """Protect the VM's newest archive if a pod has begun to wait for a deleted directory there. Raises Failed."""
    context = data.context
    name = node.config.vm_name
    member = data.facts.k3s.node_of(node.found)
    nodes = pod_health.list_nodes_with_lost_volumes(data.k3s.list_objects, data.facts.k3s.nodes)
    backup_holds.record_directories(context.journal, name, is_one_gone=member is not None and member.name in nodes)
    _protect_if_due(context, name, node.found)


def _protect_if_due(context: Context, vm_name: str, vm: VmFacts) -> None:
    """Protect the VM's last archive from before a recorded loss. Without one, this makes no request. Raises Failed."""
    loss = backup_holds.find_unhandled_loss(context.journal, vm_name)
    if loss is None:
        return

    archives = ArchiveReader(context)
    last = next((row for row in archives.list_own(vm) if (row.changed_at or 0) < loss.at), None)
    if last:
        context.pve.protect_backup(last.host, last.volume)
    elif uncertainties := archives.list_all().uncertainties:
        raise Failed(f"cannot find the last backup of {vm_name}", uncertainties[0])
    backup_holds.record_hold(context.journal, vm_name, loss.cause, last)
