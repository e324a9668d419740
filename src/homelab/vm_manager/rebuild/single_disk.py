"""Before a member with one disk gets a new system, its old one runs once more, and its data moves to a data disk."""

from __future__ import annotations

import threading
from contextlib import suppress

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, InUse, NodeFailed, StillMember, TaskFailed, TimedOut
from homelab.health_checker.risks import StakesReader
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.membership.leave import check_quorum_meanwhile
from homelab.model import GIB, DataMigration, Due, Guard, K3sFacts, NodePlan, VmFacts
from homelab.model.settings import Operation
from homelab.planning.data_disk import is_in_use
from homelab.planning.guards import combined, respected_by_allow_data_loss
from homelab.runtime.clock import Pace, Wait, wait_for
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.vm_manager import power
from homelab.vm_manager.delete import check_unchanged, refuse_if_guarded
from homelab.vm_manager.rebuild.add_data_disk import check_room_with_new_system, move_to_data_disk, size_of_data

PACE = Pace(first_s=2, longest_s=5)
MOST_UNATTENDED_BYTES = 15 * GIB
"""What a single hard disk copies in 10 minutes, at 25 MiB a second."""


class TooLong(NodeFailed):
    """The copy is left to a run by hand."""


def note_due(context: Context, vm: VmFacts) -> None:
    """Have any later run go on: to that one the VM may look well. Raises HomelabError."""
    vm_notes.save(
        context.pve, vm, vm_notes.read(vm.config)._replace(due=Due(context.journal.now, vm.config.generation))
    )


def no_longer_due(context: Context, vm: VmFacts) -> VmFacts:
    """Take that back, if it is noted; returns the VM as it is then. If this fails, the next run tries once more."""
    record = vm_notes.read(vm.config)
    if record.is_due(context.journal.now):
        with suppress(HomelabError):
            return vm_notes.save(context.pve, vm, record._replace(due=None))
    return vm


def as_new_member(node: NodePlan) -> str:
    """How to have the VM join anew on a new system."""
    return f"make a new member, and leave that data on the old disk: {command('--force-replace', node.config.vm_name)}"


def check_unattended(context: Context, node: NodePlan, size_bytes: int) -> None:
    """Raise TooLong if so much is more than a scheduled run copies."""
    if context.config.request.is_unattended and size_bytes > MOST_UNATTENDED_BYTES:
        why = f"its {size_bytes / GIB:.0f} GiB of k3s data may take more than 10 minutes to copy"
        raise TooLong(f"{node.facts.vm_title} is not replaced", why, command(f"--replace {node.config.vm_name}"))


def check_may_plug(vm: VmFacts) -> None:
    """Raise NodeFailed if Proxmox would not let a disk come and go while the VM runs."""
    if vm.config.is_protected:
        why = "its protection is on"
        setting = "--protection 0"
    elif not vm.config.takes_disks_while_running:
        why = "it takes no disks while it runs"
        setting = "--delete hotplug"
    else:
        return
    cure = f"on {vm.node}: qm set {vm.vmid} {setting}; then run again"
    raise NodeFailed("a new system cannot read its disk", why, cure)


class Preparation:
    """Finds the way by which a member with one disk comes along. `turn` is held while its k3s is stopped."""

    def __init__(self, context: Context, k3s: K3sManager, turn: threading.Lock) -> None:
        self._context = context
        self._k3s = k3s
        self._turn = turn
        self._stakes = StakesReader(context, k3s)
        self._report = context.report
        self._request = context.config.request

    def prepare(self, node: NodePlan) -> tuple[NodePlan, K3sFacts]:
        """The plan for the VM's new system, and the cluster before that. Raises HomelabError if it keeps its system.

        If the old system does not start or lets nobody in, the new one is to copy the data from the old disk.
        """
        vm = node.facts.found
        cluster = self._k3s.observe()
        check_unchanged(self._context.pve, vm, "rebuilt")
        note_due(self._context, vm)
        unusable = self._started(node)
        node = self._as_it_is(node)
        if unusable is None:
            cluster = cluster if cluster.has_ready(vm) else self._when_back(node)
            node = self._as_it_is(node)
            unusable = self._shut_out(node, cluster)
        obstacle = unusable or self._moved(node, cluster)
        node = self._as_it_is(node)
        if obstacle is None:
            return node, cluster
        request = self._request.for_vm(node.config.number)
        if request.force:
            node = node._replace(facts=node.facts._replace(data_migration=DataMigration.DISCARD))
        now = self._k3s.observe()
        guards = self._stakes.reasons_against_rebuilding(node.facts.found, node.config, now)
        guards = respected_by_allow_data_loss(guards) if request.force else guards
        why = f"its k3s data cannot come along: {obstacle}"
        if request.operation is Operation.RENEW:  # it is well, and only has an older image
            raise _kept(node, why, obstacle.cure, guards) from obstacle
        if self._may_join_anew(node) and not guards:
            left = ", ".join(self._k3s.risks.of_deleting(node.facts.found, now).data or ())
            self._report.note(f"{vm.config.name} joins anew, since {why}{left and f'; its old disk keeps {left}'}")
            return node, cluster
        if unusable:
            return self._with_copy(node, unusable), cluster
        raise _kept(node, why, obstacle.cure, guards) from obstacle

    def _may_join_anew(self, node: NodePlan) -> bool:
        """Has its owner given its data up? Or has it hardware with which the copy was never tried?"""
        request = self._request.for_vm(node.config.number)
        is_given_up = request.force or request.allow_data_loss
        return is_given_up or node.facts.found.config.has_unusual_hardware

    def _as_it_is(self, node: NodePlan) -> NodePlan:
        vm = node.facts.found
        return node._replace(facts=node.facts._replace(vm=self._context.pve.vm(vm.node, vm.vmid)))

    def _started(self, node: NodePlan) -> HomelabError | None:
        """Have the VM run; returns why it does not."""
        if not node.facts.found.is_running:
            self._report.progress(f"{node.name}: starting {node.facts.vm_title}, so that its k3s data can come along")
            try:
                power.power_on(self._context, node.facts.found)
            except TaskFailed as error:
                return error
        return None

    def _when_back(self, node: NodePlan) -> K3sFacts:
        """The cluster once the VM's Node is Ready, or when the VM has run for VM_START_TIMEOUT."""
        self._report.progress(f"{node.config.vm_name}: waiting for its old system to come up")
        limit_s = self._context.config.guest.start_timeout_s
        left_s = limit_s if node.facts.is_down else max(limit_s - node.facts.found.status.uptime_s, 0)
        with suppress(TimedOut):
            wait = Wait("", left_s, self._context.clock, pace=PACE)
            return wait_for(self._k3s.observe, lambda seen: seen.has_ready(node.facts.found), wait)
        return self._k3s.observe()

    def _shut_out(self, node: NodePlan, cluster: K3sFacts) -> HomelabError | None:
        """Why nobody can log in to a VM that runs. Raises if k3s does not answer, unless that is since the VM hangs."""
        vm = node.facts.found
        trouble = None
        try:
            self._k3s.data_disks.ensure_mounted(node.config, vm)
        except Interrupted:
            raise
        except HomelabError as error:
            trouble = error
        if cluster.problem and vm.config.uuid not in self._k3s.guests.hanging:
            raise NodeFailed(*cluster.problem)
        return trouble

    def _with_copy(self, node: NodePlan, trouble: HomelabError) -> NodePlan:
        """Have the new system copy the k3s data from the old disk. Raises NodeFailed if it could not."""
        check_may_plug(node.facts.found)
        self._report.note(f"{node.config.vm_name}: its k3s data is read from its old disk, since {trouble}")
        return node._replace(facts=node.facts._replace(data_migration=DataMigration.FROM_OLD_DISK))

    def _moved(self, node: NodePlan, cluster: K3sFacts) -> HomelabError | None:
        """Have the k3s data of a VM that runs on a data disk; returns why it is not. Raises if the VM has to stay."""
        vm = node.facts.found
        guards = self._stakes.reasons_against_rebuilding(vm, node.config, cluster, moves_data=True)
        refuse_if_guarded(vm, guards, "rebuilt")
        try:
            with self._turn:
                self._move(node)
        except (Interrupted, InUse, StillMember, TooLong):
            raise
        except HomelabError as error:
            return error
        return None

    def _move(self, node: NodePlan) -> None:
        """Bring the k3s data of a VM that runs to a data disk, if a new system has room too. Raises HomelabError."""
        context = self._context
        k3s = self._k3s
        if self._request.is_unattended:
            check_unattended(context, node, size_of_data(k3s, node))
        check_room_with_new_system(context, k3s, node)
        if member := k3s.servers.node_of(node.facts.found.config.uuid):
            check_quorum_meanwhile(member, k3s.servers.nodes())
        try:
            move_to_data_disk(context, k3s, node)
        except Interrupted:
            raise
        except HomelabError as error:  # a k3s that is broken in this system does not start on its data disk either
            if not self._has_moved(node):
                raise
            self._report.progress(f"{node.config.vm_name}: its data has moved, but {error}")

    def _has_moved(self, node: NodePlan) -> bool:
        """A login notes that the data disk is in use, if it is. False if that cannot be seen."""
        vm = node.facts.found
        pve = self._context.pve
        with suppress(HomelabError):
            self._k3s.data_disks.mount_again(node.config, vm._replace(config=pve.vm_config(vm.node, vm.vmid)))
            return is_in_use(pve.vm_config(vm.node, vm.vmid))
        return False


def _kept(node: NodePlan, why: str, cure: str, guards: tuple[Guard, ...]) -> NodeFailed:
    """For a VM whose data cannot come along; `guards` are the reasons against a new member."""
    lasting = respected_by_allow_data_loss(guards)
    cures = (cure, combined(lasting)[1] if lasting else as_new_member(node))
    whys = (why, combined(guards)[0])
    return NodeFailed(
        f"{node.facts.vm_title} is not replaced", "; and ".join(filter(None, whys)), "; or ".join(filter(None, cures))
    )
