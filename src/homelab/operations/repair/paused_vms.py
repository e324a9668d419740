"""Resumes the VMs that a full storage has paused, once it has room again. Only a scheduled run does that."""

from functools import partial

from homelab.context import Context
from homelab.context.signs import ask_who_is_at_work
from homelab.errors import Failed, or_none
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.k3s_manager import K3sManager
from homelab.model import Facts, NodeFacts, Outcome, OutcomeKind, Status
from homelab.operations import runner
from homelab.planning.disruption.hazards import Disruption, Effect
from homelab.planning.schedule.hung_vm import has_recovered
from homelab.planning.schedule.paused_vm import describe_resume, find_objection_to_resume, list_storages_without_room
from homelab.planning.schedule.signs import ScheduledStep, VmActivity
from homelab.runtime.clock import happens_within, pause
from homelab.vm_manager import throttle

WATCH_S = 15
"""A guest writes within this time, and QEMU pauses it again if that still fails."""
RECOVERY_S = 60


def resume_if_due(context: Context, k3s: K3sManager, facts: Facts) -> bool:
    """Resume each VM whose storages have room, and return whether any runs again, which outdates the facts.

    All are resumed before any is waited for, because servers that share a storage need each other.
    """
    if context.is_dry_run or not context.config.request.is_unattended:
        return False

    resumed = []
    for node in facts.nodes:
        if _is_due(context, node):
            work = partial(runner.run_under_lock, context, partial(_resume, context, k3s, node))
            if throttle.run_unless_failed_recently(context, f"resume:{node.config.vm_name}", work, always_waits=True):
                resumed.append(node.found)
    if not resumed:
        return False

    def have_recovered() -> bool:
        cluster = k3s.observe()
        return all(has_recovered(vm, cluster) for vm in resumed)

    with k3s.servers.expecting_outages():
        happens_within(RECOVERY_S, have_recovered, context.clock, step="waiting for the k3s nodes to become Ready")
    return True


def _is_due(context: Context, node: NodeFacts) -> bool:
    """Return whether the VM may be resumed now. If only a setting or a tag forbids that, report it."""
    vm = node.vm
    if vm is None or not vm.status.has_io_error:
        return False
    if not (node.config.is_enabled and node.is_changeable):
        return False
    if list_storages_without_room(vm, or_none(lambda: context.pve.storages(vm.node)) or ()):
        return False

    if objection := find_objection_to_resume(vm, context.config):
        what = f"{node.config.vm_name} was not resumed automatically"
        context.report.add([Outcome(node.label, Status.SKIPPED, what, objection, describe_resume(vm))])
        return False
    return not ask_who_is_at_work(context, ScheduledStep.THAW, VmActivity(node))


def _resume(context: Context, k3s: K3sManager, node: NodeFacts) -> bool:
    """Resume the VM, and return whether it keeps running. If not, the pass reports it as a failure."""
    vm = node.found
    name = node.config.vm_name
    try:
        Checkpoint(context, k3s).require(Disruption(Effect.START, vm, action=f"resume {vm.title}"))
        context.pve.resume_vm(vm.node, vm.vmid)
        pause(context.clock, WATCH_S, f"checking that {name} keeps running")
        if context.pve.vm_status(vm.node, vm.vmid).has_io_error:
            cure = f"Check the storage and the disks of {vm.node}. The schedule keeps trying to resume the VM."
            raise Failed("it was paused again, although its storage has free space", "", cure)
    except Failed as error:
        cure = error.cure or describe_resume(vm)  # without a cure, it would not be reported
        context.report.add([Outcome(node.label, Status.SKIPPED, f"{name} could not be resumed", str(error), cure)])
        return False

    why = "it was paused because it could not write to its disk, and its storage has free space now"
    context.report.add([Outcome(node.label, Status.CHANGED, f"{name} was resumed", why, kind=OutcomeKind.RESUMED)])
    return True
