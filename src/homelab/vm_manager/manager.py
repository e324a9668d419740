"""Carries out the plan of each node: creates, starts, replaces and finishes its VM, or keeps it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from homelab.context import Context
from homelab.data_disk import is_in_use, size_of_system
from homelab.earlier_versions.snippets import remove_old_snippet
from homelab.errors import (
    HomelabError,
    Interrupted,
    InUse,
    NodeFailed,
    Problem,
    StillMember,
    TaskFailed,
    TimedOut,
    Undecided,
)
from homelab.guards import respected_by_allow_data_loss
from homelab.health_checker import VMHealthChecker
from homelab.image_manager import ImageManager
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.prerequisites import check_replaceable, check_same_member
from homelab.model import (
    Action,
    ImageOnNode,
    K3sFacts,
    NodeFacts,
    NodePlan,
    Outcome,
    Plan,
    Rebuild,
    Rule,
    Status,
    Verdict,
    VmFacts,
    VmSpec,
)
from homelab.program import command
from homelab.stakes import StakesReader
from homelab.state import journal, notes
from homelab.state.notes import stamp
from homelab.vm_manager import old_disks, one_disk, power
from homelab.vm_manager.adding import move_to_data_disk
from homelab.vm_manager.create import (
    VmidPool,
    build_spec,
    create_vm,
    leftover_disks,
    prepare_first_start,
    refuse_duplicate,
)
from homelab.vm_manager.delete import check_unchanged, delete_vm, refuse_if_guarded
from homelab.vm_manager.member import SystemChanges
from homelab.vm_manager.planning import is_replaced_next
from homelab.vm_manager.rebuild import HalfRebuilt, Rebuilder, SystemDisk, TakenBack, new_system, settle_restored
from homelab.vm_manager.start_check import CannotStartVms, remove_test_vm, require_start
from homelab.vm_manager.updating import install_updates
from homelab.vm_spec import carried_over

# --- one node ---------------------------------------------------------------------------------------------------------


class Result(NamedTuple):
    """The report lines of one node, and its VM if that is running.

    `cluster` is k3s as it was when the VM last went off, if the VM has run since the plan was made.
    """

    outcomes: tuple[Outcome, ...]
    running: VmFacts | None = None
    cluster: K3sFacts | None = None


class VmManager:
    """What is changed in one run: at most one deletion and MAX_PARALLEL creations at a time."""

    def __init__(self, context: Context, health: VMHealthChecker, images: ImageManager, k3s: K3sManager) -> None:
        self.context = context
        self.pve = context.pve
        self.config = context.config
        self.journal = context.journal
        self.health = health
        self.images = images
        self.k3s = k3s
        self.say = context.report.progress
        self.vmids = VmidPool(self.pve)
        self.stakes = StakesReader(context, k3s)
        self.rebuilder = Rebuilder(context, k3s)
        self.changes = SystemChanges(context, k3s, self.rebuilder)
        self.slots = threading.Semaphore(context.config.policy.max_parallel)

    def prepare(self, plan: Plan) -> None:
        """Reserve VMIDs in the order of n; where that fails, the node tries again later."""
        self.vmids.exclude(vmid for node in (*plan.others, *(one.facts for one in plan.nodes)) for vmid in _vmids(node))
        for node in plan.nodes:
            if node.action is Action.CREATE and node.config.vmid is None and carried_over(node) is None:
                with suppress(HomelabError):
                    self.vmids.reserve(node.name)

    def apply(self, node: NodePlan) -> Result:
        """Carry out the node's plan. Errors become outcomes."""
        left: tuple[Outcome, ...] = ()
        try:
            if node.facts.vm and node.action is not Action.NOTHING:
                vm, left = remove_old_snippet(self.pve, node.name, settle_restored(self.pve, node.facts.vm))
                node = node._replace(facts=node.facts._replace(vm=vm))
            result = self._apply(node)
            if result.running:
                journal.end_replacement(self.journal, node.config.vm_name, result.running.config)
            return result._replace(outcomes=(*result.outcomes, *left))
        except HomelabError as error:
            return Result((Outcome.failed(node.name, error.problem),))

    def _apply(self, node: NodePlan) -> Result:
        for vmid in node.facts.test_vms:
            remove_test_vm(self.pve, node.name, vmid)
        match node.action:
            case Action.CREATE:
                return self._create(node)
            case Action.REPLACE:
                return self._replace(node)
            case Action.START:
                return self._start(node)
            case Action.FINISH:
                return self._finish(node)
            case Action.UNDO:
                return self._undo(node)
            case Action.MOVE_DATA:
                return self._move_data(node)
            case Action.PATCH:
                outcome = install_updates(self.context, self.k3s, node)
                return Result((outcome,), self._seen(node.facts.found.node, node.facts.found.vmid))
            case Action.KEEP | Action.NOTHING:
                return report_kept(node)

    def _create(self, node: NodePlan) -> Result:
        image = self.images.ensure(node.config)
        spec = self._spec(node, image)
        is_replacement = spec.carried is not None and not spec.carried.is_unfinished
        what = "recreated (an earlier run had begun to replace it)" if is_replacement else "created"
        return self._make(node, spec, image, what)

    def _spec(self, node: NodePlan, image: ImageOnNode) -> VmSpec:
        from homelab.preflight.checks import Preflight  # only a run that makes VMs needs it

        size = Preflight(self.context, self.images).require_resources(node, image.disk_bytes)
        return build_spec(self.pve, self.config, node, size)

    def _make(self, node: NodePlan, spec: VmSpec, image: ImageOnNode, what: str) -> Result:
        left = leftover_disks(self.pve, spec)
        with self.slots:
            self.say(f"{node.name}: creating VM {spec.name}")
            vmid, missing_pool = create_vm(self.pve, self.journal, self.config.guest, spec, image, self.vmids)
        vm = self._seen(node.name, vmid)
        what = f"{what}: {spec.cores} core{'s' * (spec.cores > 1)}, {spec.memory_mib} MiB"
        lines = (
            Outcome(node.name, Status.CHANGED, f"{vm.title} {what}, running"),
            *Outcome.noted(node.name, left),
            *Outcome.noted(node.name, _missing_pool(vm, missing_pool)),
        )
        return Result(lines, vm)

    def _seen(self, node: str, vmid: int) -> VmFacts:
        return power.seen(self.pve, node, vmid)

    def _replace(self, node: NodePlan) -> Result:
        """Give the VM a new system, or go on with that if an earlier run began it."""
        if node.facts.is_half_made:
            return self._make_again(node)
        if node.facts.moves_data:
            return self._replace_with_member(node)
        return self._change_system(node, self._new_system)

    def _replace_with_member(self, node: NodePlan) -> Result:
        """Give a member with one disk a data disk, then a new system."""
        try:
            self.images.ensure(node.config)
            node, cluster = one_disk.Preparation(self.context, self.k3s, self.changes.turn).prepare(node)
        except Interrupted:
            raise
        except HomelabError as error:
            return self._not_replaced(node, error)
        result = self._change_system(node, self._new_system)
        return result._replace(cluster=cluster) if node.name in self.rebuilder.begun else result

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
        vm, begun = node.facts.found, node.facts.past.rebuild
        self.journal.interruption.check()
        check = check_same_member if self.changes.stays_member(node) else check_replaceable
        check(self.context, self.k3s, node.config.vm_name)
        has_disk = begun is not None and self.rebuilder.has_new_disk(vm, begun)
        image = ImageOnNode("", needs_root=False) if has_disk else self.images.ensure(node.config)
        spec = self._spec(node, image)
        if vm.status.status == "running" and begun is None and node.facts.verdict is not Verdict.STOPPED:
            self.say(f"{node.name}: testing whether the host can start VMs")
            require_start(self.pve, self.journal, spec, self.vmids.next_free(node.name))
        return new_system(spec, image, self.config.guest, vm)

    def _undo(self, node: NodePlan) -> Result:
        """Have the VM boot from the system disk that it had before."""
        if begun := node.facts.past.rebuild:
            is_half_made = begun.is_new and not begun.boot_id  # of the member that it is; nothing has left the cluster
            if is_half_made or not self.rebuilder.has_new_disk(node.facts.found, begun):
                return self._as_it_was(node, begun)
            vm = self.rebuilder.accept(node.facts.found)
            node = node._replace(facts=node.facts._replace(vm=vm, past=replace(node.facts.past, rebuild=None)))
        old = notes.read(node.facts.found.config).previous_system
        if old is None:
            cure = f"{command('status')} lists those that are left"
            raise NodeFailed(f"{node.facts.vm_title} has no earlier system", "its disk is gone", cure)
        what = f"has the system back that it had until {stamp(old.replaced_at)}"
        return self._change_system(node, partial(self._old_system, old.volume), what)

    def _move_data(self, node: NodePlan) -> Result:
        vm = node.facts.found
        try:
            outcome = move_to_data_disk(self.context, self.k3s, node)
        except Interrupted:
            raise
        except HomelabError as error:
            outcome = Outcome.failed(node.name, error.problem)
        return Result((outcome,), self._seen(vm.node, vm.vmid))

    def _old_system(self, volume: str, node: NodePlan) -> SystemDisk:
        """Raises NodeFailed if the volume is gone, before the VM is shut down for it."""
        vm, storage = node.facts.found, volume.partition(":")[0]
        there = self.pve.disks_of_vm(vm.node, storage, vm.vmid)
        if there is not None and volume not in {row.volume for row in there}:
            raise NodeFailed(
                f"{node.facts.vm_title} cannot go back",
                f"the disk of its earlier system is missing from its storage ({volume})",
                f"check that {storage} is mounted on {vm.node}",
            )
        return SystemDisk(volume)

    def delete_old_disks(self, node: NodePlan, vm: VmFacts) -> Iterable[Outcome]:
        """Delete the disks of earlier systems that the plan names."""
        if self.config.policy.keep_old_disk_days is None:
            return ()
        return old_disks.delete_expired(self.context, node, vm)

    def _rebuilt(self, node: NodePlan, now: VmFacts, what: str = "") -> Result:
        """Report the change of a VM's system, with the way back if the old disk is not lost."""
        text = f"{node.facts.vm_title} {what or f'recreated ({node.reason})'}"
        rebuild = notes.read(now.config).rebuild
        had_data_disk = is_in_use(node.facts.found.config) or not is_in_use(now.config)  # else it is no way back
        if rebuild and not (rebuild.is_lost or rebuild.copies_data) and had_data_disk:
            text += f"; to take that back: {command(f'undo {node.config.vm_name}')}"
        changed = Outcome(node.name, Status.CHANGED, text)
        forget = "" if is_in_use(now.config) else self.k3s.guests.forgetting_key(now)  # a data disk has the keys too
        if not forget:
            return Result((changed,), now)
        new_key = f"{node.facts.vm_title} has another SSH host key now; if your ssh refuses it: {forget}"
        return Result((changed, Outcome(node.name, Status.OK, new_key)), now)

    def _not_replaced(self, node: NodePlan, error: HomelabError) -> Result:
        """The VM has the system that it had. If it is down, it is started instead, unless it is kept off or in use."""
        title, vm = node.facts.vm_title, node.facts.found
        now = one_disk.no_longer_due(self.context, self._seen(vm.node, vm.vmid))
        why = error.why if error.what.startswith(title) else str(error)
        if node.action is Action.FINISH:  # what an earlier run had begun is over, and the VM like any that is down
            node = node._replace(action=Action.REPLACE, facts=node.facts._replace(verdict=Verdict.STOPPED))
        is_told = isinstance(error, TakenBack | StillMember)
        result = "cannot go back" if node.action is Action.UNDO else "is not replaced"
        problem = error.problem if is_told else Problem(f"{title} {result}", why, error.cure)
        if node.facts.copies_data and not isinstance(error.__cause__, one_disk.TooLong):
            left = self.stakes.reasons_against_rebuilding(now, node.config, self.k3s.observe())
            if not respected_by_allow_data_loss(left):  # else etcd may need this server
                problem = problem._replace(cure=f"{problem.cure or 'run again'}; or {one_disk.as_new_member(node)}")
        instead = node._replace(facts=node.facts._replace(vm=now)).dropped(problem)
        is_free = not (isinstance(error, InUse) or now.status.lock or now.status.is_ha_managed)
        may_start = instead.action is Action.START and is_free
        instead = instead._replace(reason=f"not replaced, since {why}")
        is_started = may_start and node.facts.moves_data and now.is_running  # for its data
        if is_started and vm.config.uuid not in self.k3s.guests.hanging:
            return self._running(instead, f"started ({instead.reason})")
        if now.is_running or not may_start:
            return Result((Outcome.failed(node.name, problem),), now if now.is_running else None)
        return self._start_instead(instead, error)

    def _refuse_if_guarded(self, node: NodePlan) -> None:
        """Check the guards again; raises NodeFailed."""
        vm, cluster = node.facts.found, self.k3s.observe()
        found = self.stakes.reasons_against_rebuilding(vm, node.config, cluster, moves_data=node.facts.copies_data)
        refuse_if_guarded(vm, respected_by_allow_data_loss(found) if node.facts.leaves_data else found, "rebuilt")

    def _make_again(self, node: NodePlan) -> Result:
        """Delete a VM that has never run, and make it anew."""
        vm = node.facts.found
        image = self.images.ensure(node.config)
        spec = self._spec(node, image)
        require_start(self.pve, self.journal, spec, self.vmids.next_free(node.name))
        self.say(f"{node.name}: deleting {node.facts.vm_title}, which has never run")
        if vm.is_locked_by_creation:
            vm = self._unlocked(node)
        refuse_duplicate(self.pve, spec)
        if spec.carried and spec.carried != node.facts.past.replacing:
            journal.note_deleting(self.journal, spec.name, node.name, spec.carried)

        def check_guards() -> None:
            refuse_if_guarded(vm, self.stakes.reasons_against_deleting(vm, spec.name, self.k3s.observe()))

        check_guards()
        delete_vm(self.pve, vm, self.k3s, check_guards)
        return self._make(node, spec, image, f"deleted ({node.reason}) and recreated")

    def _finish_rebuild(self, node: NodePlan, begun: Rebuild) -> Result:
        """Go on with what an earlier run began: a new system, or the return of an earlier one.

        A VM that runs with the disk that it had is left so: nothing has happened, or somebody has started it.
        """
        vm, has_new_disk = node.facts.found, self.rebuilder.has_new_disk(node.facts.found, begun)
        if begun.is_new and (has_new_disk or not vm.is_running):
            result = self._replace(node)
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
        now = self._seen(vm.node, vm.vmid)
        what = f"{node.facts.vm_title} keeps the system that it had: {node.reason}, which is given up now"
        return Result((Outcome(node.name, Status.OK, what),), now if now.is_running else None)

    def _start_instead(self, node: NodePlan, reason: HomelabError) -> Result:
        """Start a VM that is down and cannot be replaced; if that fails too, both reasons are reported."""
        try:
            return self._start(node)
        except HomelabError as error:
            if isinstance(reason, CannotStartVms):
                raise reason from error
            if isinstance(reason, TakenBack) and isinstance(error, NodeFailed) and error.why in reason.why:
                why = f"{error.why}; nor did it with a new system disk"
                raise NodeFailed(error.what, why, error.cure) from error
            raise _both(reason, "nor does it start", error) from error

    def _start(self, node: NodePlan) -> Result:
        vm = node.facts.found
        self.say(f"{node.name}: starting {node.facts.vm_title}")
        try:
            power.power_on(self.context, vm)
        except (TaskFailed, TimedOut, Undecided) as error:
            raise self._start_failed(node, error) from error
        if node.rule is Rule.UNATTENDED_START:  # if it is down again within 24 h, it will be replaced
            journal.note_unattended_start(self.journal, node.config.vm_name, vm.config.uuid)
        return self._running(node, f"started ({node.reason})")

    def _start_failed(self, node: NodePlan, error: TaskFailed | TimedOut | Undecided) -> NodeFailed:
        """Why it does not start, and what the next run does about it."""
        why, cure = (error.why if isinstance(error, TaskFailed) else str(error)), error.cure
        missing = next((guard for guard in node.facts.guards if guard.is_missing_disk), None)
        if missing:  # Proxmox may say no more than that the start takes long
            why, cure = f"{why}; {missing.sentence}", missing.cure
        elif isinstance(error, TaskFailed) and (node.problem is None or node.rule is Rule.HELD):
            by_name = f"or make the VM anew: {command(f'--replace {node.facts.found.config.name}')}"
            next_run = "else the next run by hand makes the VM anew" if self._is_replaced_next(node) else by_name
            cure = f"{cure}; {next_run}"
        return NodeFailed(f"{node.facts.vm_title} does not start", why, cure)

    def _is_replaced_next(self, node: NodePlan) -> bool:
        """Does the next plan made by hand say so, now that the task list shows a failed start?"""
        vm = node.facts.found
        try:
            power = self.health.power_history(vm)
            journal.note_start_failed(self.journal, node.config.vm_name, self.pve.vm_config(vm.node, vm.vmid))
        except HomelabError:
            return False
        return is_replaced_next(node.facts._replace(power=power), self.config)

    def _finish(self, node: NodePlan) -> Result:
        if begun := node.facts.past.rebuild:
            return self._finish_rebuild(node, begun)
        vm = self._unlocked(node) if node.facts.found.status.lock else node.facts.found
        if vm.status.status == "stopped" and node.facts.power.last_vm_start_time is None:
            size_bytes = size_of_system(vm.config, node.config.disk_bytes)
            prepare_first_start(self.pve, self.config.guest, vm.node, vm.vmid, size_bytes)
            self.pve.start_vm(vm.node, vm.vmid, timeout_s=self.config.guest.start_timeout_s)
        elif not vm.is_running:
            power.power_on(self.context, vm)
        if node.facts.found.is_running:
            what = f"{node.facts.vm_title} is running; this run went on with what an earlier one had left unfinished"
            return Result((Outcome(node.name, Status.OK, what),), self._seen(vm.node, vm.vmid))
        return self._running(node, "started: an earlier run had left it unfinished")

    def _unlocked(self, node: NodePlan) -> VmFacts:
        """Remove the lock of an interrupted creation; raises NodeFailed if a task still works on the VM."""
        vm, title = node.facts.found, f"{node.facts.vm_title} is not finished"
        why = f"it is locked ({vm.status.lock})"
        cure = f"if no task is running on it, on {vm.node}: qm unlock {vm.vmid}, then run again"
        if not vm.is_locked_by_creation:
            raise NodeFailed(title, why, cure)
        try:
            check_unchanged(self.pve, vm)
            self.pve.unlock_vm(vm.node, vm.vmid)
        except HomelabError as error:
            raise NodeFailed(title, f"{why}, and cannot be unlocked: {error}", cure) from error
        return self._seen(vm.node, vm.vmid)

    def _running(self, node: NodePlan, what: str) -> Result:
        vm = node.facts.found
        cure = "; ".join(problem.cure for problem in node.problems)
        outcome = Outcome(node.name, Status.CHANGED, f"{node.facts.vm_title} {what}", cure=cure)
        return Result((outcome,), self._seen(vm.node, vm.vmid))


def _both(first: HomelabError, then: str, second: HomelabError) -> NodeFailed:
    """One error for two steps that failed, often for one reason, so that no cure is lost."""
    why = f"{first.why}; {then}" if second.why in first.why else f"{first.why}; {then}: {second}"
    return NodeFailed(first.what, why, "; ".join(dict.fromkeys((first.cure, second.cure))))


def _vmids(node: NodeFacts) -> tuple[int, ...]:
    """The VMIDs that are the node's by `.env`, by its VM, and by a replacement that an earlier run began."""
    old = node.past.replacing
    return tuple(filter(None, (node.config.vmid, node.vm and node.vm.vmid, old and old.vmid)))


def _missing_pool(vm: VmFacts, pool: str) -> Problem | None:
    if not pool:
        return None
    return Problem(
        f"{vm.title} is in no resource pool",
        f"the old VM was in {pool}, which no longer exists",
        f"to restore it: pvesh create /pools --poolid {pool}; pvesh set /pools/{pool} --vms {vm.vmid}",
    )


# --- VMs that stay as they are --------------------------------------------------------------------------------------


def report_kept(node: NodePlan) -> Result:
    running = node.facts.vm if node.ends_running else None
    if node.problem:
        outcomes = tuple(Outcome.failed(node.name, problem) for problem in node.problems)
        return Result(outcomes, running)
    if running is None:
        return Result((Outcome(node.name, Status.SKIPPED, f"{node.facts.vm_title} is left as it is: {node.reason}"),))
    return Result((Outcome(node.name, Status.OK, _running_title(node, running)),), running)


def _running_title(node: NodePlan, vm: VmFacts) -> str:
    remarks = [] if vm.is_ours else ["not created by homelab"]
    remarks += [f"locked: {vm.status.lock}"] if vm.status.lock else []
    remarks += [node.note] if node.note else []
    remarks += [] if vm.node == node.name else [f"on {vm.node}, not on {node.name}: kept there"]
    note = f" ({'; '.join(remarks)})" if remarks else ""
    if node.facts.verdict is Verdict.HEALTHY:
        return f"{node.facts.vm_title} is healthy, skipping.{note}"
    return f"{node.facts.vm_title} is {node.reason}{note}"
