"""Finds and deletes the old OS disks whose retention period has ended."""

from collections.abc import Iterator

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted
from homelab.health_checker.old_disks import DiskIdentifier
from homelab.model import DAY_S, Action, K3sFacts, NodePlan, Outcome, PreviousOs, Status, Verdict, VmFacts
from homelab.planning.disk_retention import find_expired_systems
from homelab.state import vm_notes
from homelab.vm_manager import old_disks


def list_expired(context: Context, node: NodePlan, k3s: K3sFacts) -> list[PreviousOs]:
    """Return the expired OS disks of a healthy VM. Nothing is read if no disk is old enough."""
    is_healthy = node.action is Action.KEEP and node.facts.verdict is Verdict.HEALTHY and not node.problems
    if not (is_healthy and k3s.has_ready(node.facts.found)):
        return []
    vm = node.facts.found
    keep_days = context.config.policy.keep_old_disk_days
    if vm.status.uptime_s < DAY_S or not find_expired_systems(vm.config, context.clock.now(), keep_days):
        return []
    try:
        # Both clocks must agree, because a clock without a battery can be years off.
        now = min(context.clock.now(), context.pve.host_time(vm.node))
        identifier = DiskIdentifier(context, vm)
        disks = old_disks.assess(context, identifier)
    except HomelabError:
        return []
    expired = find_expired_systems(identifier.vm.config, now, keep_days)
    return [disk.system for disk in disks if disk.system in expired and disk.may_delete()]


def delete_expired(context: Context, node: NodePlan, vm: VmFacts) -> Iterator[Outcome]:
    """Delete the planned disks that still qualify. Errors become outcomes."""
    if not node.old_disks:
        return
    title = node.facts.vm_title
    try:
        for old in old_disks.delete(context, vm, node.old_disks):
            yield Outcome(node.label, Status.CHANGED, f"{title}: deleted {vm_notes.describe_old_disk(old)}")
    except Interrupted:
        return
    except HomelabError as error:
        yield Outcome(node.label, Status.SKIPPED, f"cannot delete the old OS disk of {title}", str(error), error.cure)
