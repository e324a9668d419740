"""Before a member with one disk gets a new system, its old one runs once more, and its data moves to a data disk."""

from __future__ import annotations

from contextlib import suppress

from homelab.clock import Pace, Wait, wait_for
from homelab.context import Context
from homelab.data_disk import is_in_use
from homelab.errors import HomelabError, Interrupted, NodeFailed, TimedOut
from homelab.k3s_manager import K3sManager
from homelab.model import GIB, K3sFacts, NodePlan, VmFacts
from homelab.program import command
from homelab.state import notes
from homelab.vm_manager.adding import check_room_with_new_system, move_to_data_disk

PACE = Pace(first_s=2, longest_s=5)
MOST_UNATTENDED_BYTES = 15 * GIB
"""What a single hard disk copies in 10 minutes, at 25 MiB a second."""


class TooLong(NodeFailed):
    """The copy is left to a run by hand."""


def note_due(context: Context, vm: VmFacts) -> None:
    """Have any later run go on: to that one the VM may look well. Raises HomelabError."""
    text = notes.with_due(vm.config, context.journal.now)
    context.pve.set_vm(vm.node, vm.vmid, {"description": text}, digest=vm.config.digest)


def no_longer_due(context: Context, vm: VmFacts) -> VmFacts:
    """Take that back, if it is noted; returns the VM as it is then. If this fails, the next run tries once more."""
    if notes.is_due(vm.config, context.journal.now):
        with suppress(HomelabError):
            values = {"description": notes.without_due(vm.config.notes)}
            return vm._replace(config=context.pve.set_vm(vm.node, vm.vmid, values, digest=vm.config.digest))
    return vm


def wait_until_back(context: Context, k3s: K3sManager, node: NodePlan) -> K3sFacts:
    """The cluster once the Node of a VM that was just started is Ready, or after VM_START_TIMEOUT if it is not."""
    context.report.progress(f"{node.config.vm_name}: waiting for its old system to come up")
    limit_s = context.config.guest.start_timeout_s
    left_s = limit_s if node.facts.is_down else max(limit_s - node.facts.found.status.uptime_s, 0)
    with suppress(TimedOut):
        wait = Wait("", left_s, context.clock, pace=PACE)
        return wait_for(k3s.observe, lambda seen: seen.has_ready(node.facts.found), wait)
    return k3s.observe()


def login_trouble(k3s: K3sManager, node: NodePlan) -> HomelabError | None:
    """Why nobody can log in to the VM's old system; None if that works."""
    try:
        k3s.shell(node)
    except Interrupted:
        raise
    except HomelabError as error:
        return error
    return None


def check_unattended(context: Context, node: NodePlan, size_bytes: int) -> None:
    """Raise TooLong if so much is more than a scheduled run copies."""
    if context.config.request.is_unattended and size_bytes > MOST_UNATTENDED_BYTES:
        why = f"its {size_bytes / GIB:.0f} GiB of k3s data may take more than 10 minutes to copy"
        raise TooLong(f"{node.facts.vm_title} is not replaced", why, command(f"--replace {node.config.vm_name}"))


def move_member(context: Context, k3s: K3sManager, node: NodePlan) -> None:
    """Bring the k3s data of a VM that runs to a data disk, if a new system has room too. Raises HomelabError."""
    vm = node.facts.found
    if context.config.request.is_unattended:
        check_unattended(context, node, k3s.size_of_data(node))
    check_room_with_new_system(context, k3s, node)
    k3s.check_may_stop(vm.config.uuid)
    try:
        move_to_data_disk(context, k3s, node)
    except Interrupted:
        raise
    except HomelabError as error:  # a k3s that is broken in this system does not start on its data disk either
        if not _has_moved(context, k3s, node):
            raise
        context.report.progress(f"{node.config.vm_name}: its data has moved, but {error}")


def _has_moved(context: Context, k3s: K3sManager, node: NodePlan) -> bool:
    """A login notes that the data disk is in use, if it is. False if that cannot be seen."""
    vm = node.facts.found
    with suppress(HomelabError):
        vm = vm._replace(config=context.pve.vm_config(vm.node, vm.vmid))
        k3s.guests.mount_again(node.config, vm)
        return is_in_use(context.pve.vm_config(vm.node, vm.vmid))
    return False
