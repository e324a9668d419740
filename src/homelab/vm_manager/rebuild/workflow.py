"""Gives a VM a new system, or the one before, and reports it; one that cannot get it is started if it is down."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from homelab.context import Context
from homelab.errors import (
    HomelabError,
    Interrupted,
    InUse,
    NodeFailed,
    Problem,
    StillMember,
    TakenBack,
)
from homelab.health_checker.risks import StakesReader
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.preflight import check_replaceable, check_same_member
from homelab.model import (
    Action,
    DataMigration,
    ImageOnNode,
    NodePlan,
    Outcome,
    Rebuild,
    Status,
    Verdict,
    VmFacts,
)
from homelab.planning.data_disk import is_in_use
from homelab.planning.guards import respected_by_allow_data_loss
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.vm_notes import stamp
from homelab.vm_manager.create import Maker
from homelab.vm_manager.delete import refuse_if_guarded
from homelab.vm_manager.rebuild import single_disk
from homelab.vm_manager.rebuild.disk_swap import HalfRebuilt, Rebuilder, SystemDisk, new_system
from homelab.vm_manager.rebuild.membership import SystemChanges
from homelab.vm_manager.result import Result, report_started
from homelab.vm_manager.start import Starter
from homelab.vm_manager.start_probe import require_start


class Replacer:
    """`maker` knows what a new system is made of."""

    def __init__(self, context: Context, k3s: K3sManager, maker: Maker, starter: Starter) -> None:
        self.context = context
        self.pve = context.pve
        self.config = context.config
        self.journal = context.journal
        self.k3s = k3s
        self.maker = maker
        self.starter = starter
        self.say = context.report.progress
        self.stakes = StakesReader(context, k3s)
        self.rebuilder = Rebuilder(context, k3s)
        self.changes = SystemChanges(context, k3s, self.rebuilder)

    def replace(self, node: NodePlan) -> Result:
        """Give the VM a new system, or go on with that if an earlier run began it."""
        if node.facts.moves_data:
            return self._replace_with_member(node)
        return self._change_system(node, self._new_system)

    def _replace_with_member(self, node: NodePlan) -> Result:
        """Give a member with one disk a data disk, then a new system."""
        try:
            self.maker.images.ensure(node.config)
            node, cluster = single_disk.Preparation(self.context, self.k3s, self.changes.turn).prepare(node)
        except Interrupted:
            raise
        except HomelabError as error:
            return self._not_replaced(node, error)
        result = self._change_system(node, self._new_system)
        return result._replace(cluster=cluster) if node.name in self.rebuilder.begun else result

    def undo(self, node: NodePlan) -> Result:
        """Have the VM boot from the system disk that it had before."""
        if begun := node.facts.past.rebuild:
            is_half_made = begun.is_new and not begun.boot_id  # of the member that it is; nothing has left the cluster
            if is_half_made or not self.rebuilder.has_new_disk(node.facts.found, begun):
                return self._as_it_was(node, begun)
            vm = self.rebuilder.accept(node.facts.found)
            node = node._replace(facts=node.facts._replace(vm=vm, past=replace(node.facts.past, rebuild=None)))
        old = vm_notes.read(node.facts.found.config).previous_system
        if old is None:
            cure = f"{command('status')} lists those that are left"
            raise NodeFailed(f"{node.facts.vm_title} has no earlier system", "its disk is gone", cure)
        what = f"has the system back that it had until {stamp(old.replaced_at)}"
        return self._change_system(node, partial(self._old_system, old.volume), what)

    def finish(self, node: NodePlan, begun: Rebuild) -> Result:
        """Go on with what an earlier run began: a new system, or the return of an earlier one.

        A VM that runs with the disk that it had is left so: nothing has happened, or somebody has started it.
        """
        vm = node.facts.found
        has_new_disk = self.rebuilder.has_new_disk(node.facts.found, begun)
        if begun.is_new and (has_new_disk or not vm.is_running):
            result = self.replace(node)
            if vm.is_running:  # only k3s' part is left, which has lines of its own; --cron would tell this each time
                lines = (
                    one._replace(status=Status.OK) if one.status is Status.CHANGED else one for one in result.outcomes
                )
                return result._replace(outcomes=tuple(lines))
            return result
        if has_new_disk:
            present = self.pve.vm_config(vm.node, vm.vmid, is_current=True).volume(begun.drive)
            now = self.changes.change(node, SystemDisk(present), lambda: None)
            return self._rebuilt(node, now, f"has its earlier system back ({node.reason})")
        return self._as_it_was(node, begun)

    def _as_it_was(self, node: NodePlan, begun: Rebuild) -> Result:
        """Give up a rebuild that has not changed the VM yet, or only its system disk."""
        vm = node.facts.found
        self.rebuilder.set_back(vm, begun)
        now = self.pve.vm(vm.node, vm.vmid)
        what = f"{node.facts.vm_title} keeps the system that it had: {node.reason}, which is given up now"
        return Result((Outcome(node.name, Status.OK, what),), now if now.is_running else None)

    def _change_system(self, node: NodePlan, find_disk: Callable[[NodePlan], SystemDisk], what: str = "") -> Result:
        """Have the VM boot from another disk if all is there that this needs; else it stays, and is started if down."""
        begun = node.facts.past.rebuild
        try:
            disk = find_disk(node)
            now = self.changes.change(node, disk, lambda: self._refuse_if_guarded(node))
            return self._rebuilt(node, now, what)
        except (Interrupted, HalfRebuilt):
            raise
        except HomelabError as error:
            if begun and not isinstance(error, TakenBack):
                self.rebuilder.give_up(node.facts.found, begun, error)
            return self._not_replaced(node, error)

    def _new_system(self, node: NodePlan) -> SystemDisk:
        """Raises HomelabError if anything is missing that the new system needs."""
        vm = node.facts.found
        begun = node.facts.past.rebuild
        self.journal.interruption.check()
        check = check_same_member if self.changes.stays_member(node) else check_replaceable
        check(self.context, self.k3s, node.config.vm_name)
        has_disk = begun is not None and self.rebuilder.has_new_disk(vm, begun)
        image = ImageOnNode("", needs_root=False) if has_disk else self.maker.images.ensure(node.config)
        spec = self.maker.spec(node, image)
        if vm.status.status == "running" and begun is None and node.facts.verdict is not Verdict.STOPPED:
            self.say(f"{node.name}: testing whether the host can start VMs")
            require_start(self.pve, self.journal, spec, self.maker.vmids.next_free(node.name))
        return new_system(spec, image, self.config.guest, vm)

    def _old_system(self, volume: str, node: NodePlan) -> SystemDisk:
        """Raises NodeFailed if the volume is gone, before the VM is shut down for it."""
        vm = node.facts.found
        storage = volume.partition(":")[0]
        there = self.pve.disks_of_vm(vm.node, storage, vm.vmid)
        if there is not None and volume not in {row.volume for row in there}:
            raise NodeFailed(
                f"{node.facts.vm_title} cannot go back",
                f"the disk of its earlier system is missing from its storage ({volume})",
                f"check that {storage} is mounted on {vm.node}",
            )
        return SystemDisk(volume)

    def _refuse_if_guarded(self, node: NodePlan) -> None:
        """Check the guards again; raises NodeFailed."""
        vm = node.facts.found
        cluster = self.k3s.observe()
        reads_old_disk = node.facts.data_migration is DataMigration.FROM_OLD_DISK
        found = self.stakes.reasons_against_rebuilding(vm, node.config, cluster, moves_data=reads_old_disk)
        if node.facts.data_migration is DataMigration.DISCARD:
            found = respected_by_allow_data_loss(found)
        refuse_if_guarded(vm, found, "rebuilt")

    def _rebuilt(self, node: NodePlan, now: VmFacts, what: str = "") -> Result:
        """Report the change of a VM's system, with the way back if the old disk is not lost."""
        text = f"{node.facts.vm_title} {what or f'recreated ({node.reason})'}"
        rebuild = vm_notes.read(now.config).rebuild
        had_data_disk = is_in_use(node.facts.found.config) or not is_in_use(now.config)  # else it is no way back
        if rebuild and not (rebuild.is_lost or rebuild.copies_data) and had_data_disk:
            text += f"; to take that back: {command(f'undo {node.config.vm_name}')}"
        remarks = []
        forget = "" if is_in_use(now.config) else self.k3s.guests.forgetting_key(now)  # a data disk has the keys too
        if forget:
            remarks.append(f"has another SSH host key now; if your ssh refuses it: {forget}")
        if rebuild and rebuild.is_new and not rebuild.is_lost and (node.facts.moves_data or not is_in_use(now.config)):
            old = rebuild.old_system
            deleting = f"{command('status')} says how to delete it"
            remarks.append(
                f"keeps its old disk ({old.volume}, {old.size}), which may hold the only copy of something; {deleting}"
            )
        told = (Outcome(node.name, Status.OK, f"{node.facts.vm_title} {remark}") for remark in remarks)
        return Result((Outcome(node.name, Status.CHANGED, text), *told), now)

    def _not_replaced(self, node: NodePlan, error: HomelabError) -> Result:
        """The VM has the system that it had. If it is down, it is started instead, unless it is kept off or in use."""
        title = node.facts.vm_title
        vm = node.facts.found
        now = single_disk.no_longer_due(self.context, self.pve.vm(vm.node, vm.vmid))
        why = error.why if error.what.startswith(title) else str(error)
        if node.action is Action.FINISH:  # what an earlier run had begun is over, and the VM like any that is down
            node = node._replace(action=Action.REPLACE, facts=node.facts._replace(verdict=Verdict.STOPPED))
        is_told = isinstance(error, TakenBack | StillMember)
        result = "cannot go back" if node.action is Action.UNDO else "is not replaced"
        problem = error.problem if is_told else Problem(f"{title} {result}", why, error.cure)
        reads_old_disk = node.facts.data_migration is DataMigration.FROM_OLD_DISK
        if reads_old_disk and not isinstance(error.__cause__, single_disk.TooLong):
            left = self.stakes.reasons_against_rebuilding(now, node.config, self.k3s.observe())
            if not respected_by_allow_data_loss(left):  # else etcd may need this server
                problem = problem._replace(cure=f"{problem.cure or 'run again'}; or {single_disk.as_new_member(node)}")
        instead = node._replace(facts=node.facts._replace(vm=now)).dropped(problem)
        is_free = not (isinstance(error, InUse) or now.status.lock or now.status.is_ha_managed)
        may_start = instead.action is Action.START and is_free
        instead = instead._replace(reason=f"not replaced, since {why}")
        is_started = may_start and node.facts.moves_data and now.is_running  # for its data
        if is_started and vm.config.uuid not in self.k3s.guests.hanging:
            return report_started(instead, now, f"started ({instead.reason})")
        if now.is_running or not may_start:
            return Result((Outcome.failed(node.name, problem),), now if now.is_running else None)
        return self.starter.start_instead(instead, error)
