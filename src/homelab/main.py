"""Brings every configured Proxmox node to one healthy VM joined to the k3s cluster: the run, top to bottom."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import NoReturn

    from homelab.context import Context
    from homelab.health_checker import VMHealthChecker
    from homelab.image_manager import ImageManager
    from homelab.k3s_manager import K3sManager
    from homelab.k3s_manager.finalize import Completion
    from homelab.model import K3sFacts, NodeFacts, NodePlan, Plan, VmFacts
    from homelab.runtime.clock import Clock
    from homelab.vm_manager import VmManager


def bring_up(context: Context, decide: Callable[[NodeFacts], NodePlan] | None = None) -> dict[str, VmFacts]:
    """Observe, plan, check, then work on all nodes, one node's failure never stopping the others.

    Returns the VMs that run then, by node. See `planned` for `decide`.
    """
    from homelab import vm_manager
    from homelab.health_checker import VMHealthChecker
    from homelab.image_manager import ImageManager
    from homelab.k3s_manager import K3sManager
    from homelab.k3s_manager.finalize import Completion
    from homelab.k3s_manager.preflight import note_obstacles
    from homelab.vm_manager import disk_retention
    from homelab.vm_manager.rebuild import os_changes

    report = context.report
    settle_earlier_runs(context)
    k3s = K3sManager(context)
    health = VMHealthChecker(context, k3s)
    images = ImageManager(context)
    vms = vm_manager.VmManager(context, health, images, k3s)
    completion = Completion(context, k3s)

    plan = note_obstacles(context, k3s, images.note_age(planned(context, health, images, decide)))
    plan = disk_retention.with_expired(context, plan)
    if context.is_dry_run:
        plan = os_changes.with_previews(context, k3s, plan)
    report.show_plan(plan)
    running: dict[str, VmFacts] = {}
    if context.is_dry_run:
        return running

    def work(node: NodePlan) -> None:
        if vm := bring(node, plan.k3s, vms, k3s, completion):
            running[node.name] = vm

    if plan.writes:
        context.marker.acquire()  # runs from other machines see it
    vms.maker.reserve_vmids(plan)
    k3s.roles.prepare(plan)
    side_by_side(work, plan.nodes, context, vms)
    images.remove_old_images()
    if not context.journal.interruption.is_requested:
        report.add(completion.summary(plan.k3s))
    return running


def bring(node: NodePlan, before: K3sFacts, vms: VmManager, k3s: K3sManager, completion: Completion) -> VmFacts | None:
    """One node, step by step, until its VM is a Ready member of the cluster. Returns the VM if it is usable.

    What fails is reported, and ends the work on this node. `before` is the cluster as it was before the run.
    """
    from homelab.errors import HomelabError
    from homelab.guest.packages import has_new_system
    from homelab.vm_manager.rebuild import host_paths, user_data

    report = vms.context.report
    with k3s.working_on(node):
        result = vms.apply(node)  # its VM is kept, started, made, or gets a fresh system
    report.add(result.outcomes)
    vm = result.running
    if vm is None:
        k3s.roles.exclude(node)
        return None
    report.add_running(node.name, vm.vmid)
    was_known = before.is_known
    before = result.cluster or before
    try:
        if has_new_system(vm):
            report.add(k3s.joining.provisioner.provision(node, vm))
    except HomelabError as error:
        report.add(completion.give_up(node, vm, before, error))
        return None
    try:
        report.add(user_data.summarize(vms.context, k3s, node, vm))
        if before.is_wanted:
            joined = k3s.keep_member(node, vm, before)  # a healthy VM is not even logged in to
            if not joined:
                shell = k3s.guests.login(node.config, vm)
                report.add(k3s.joining.wait_for_cloud_init(node, vm, shell))
                with k3s.joining.packages.installing(node, vm, shell):  # beside the join, which saves minutes
                    joined = k3s.joining.join(node, vm, shell)
            report.add(joined)
        report.add(user_data.ensure_hourly_job(vms.context, k3s, node, vm))
        if before.is_wanted:
            report.add(completion.note_member(node, vm))
            report.add(() if was_known else host_paths.folders_left_behind(vms.context, k3s, node, vm))
        report.add(completion.finish(node, vm, before))
        report.add(vms.delete_old_disks(node, vm))
    except HomelabError as error:
        report.add(completion.give_up(node, vm, before, error))
    return vm


def settle_earlier_runs(context: Context) -> None:
    """Finish what earlier runs had sent to Proxmox when they ended. Raises HomelabError if runs are to do nothing."""
    from homelab.vm_manager import recovery

    recovery.check_run_allowed(context)
    if context.journal.unfinished() and not context.is_dry_run:
        with context.report.at_work(text="finishing what earlier runs began"):
            recovery.finish_earlier_writes(context)


def planned(
    context: Context,
    health: VMHealthChecker,
    images: ImageManager,
    decide: Callable[[NodeFacts], NodePlan] | None = None,
) -> Plan:
    """What a run would do. Read-only. A command that has its own work for a VM passes `decide`, which plans that."""
    from homelab import vm_manager
    from homelab.k3s_manager.cluster import roles

    facts = health.observe()  # all nodes side by side
    plan = vm_manager.plan(context.config, facts)  # pure
    if decide:
        plan = plan._replace(nodes=tuple(decide(node.facts) for node in plan.nodes))
    if any(node.is_write for node in plan.nodes):
        from homelab.vm_manager.preflight.runner import Preflight

        plan = Preflight(context, images).check(plan)  # a node that cannot be done drops out, with every reason
    return roles.check_roles(plan)


def side_by_side(work: Callable[[NodePlan], None], nodes: Sequence[NodePlan], context: Context, vms: VmManager) -> None:
    """Work on all nodes at once; those whose running VM is replaced take turns.

    Ctrl-C lets writes in flight end and begins nothing new; the second one ends at once.
    A defect of this program that one node brings to light is that node's failure, and does not stop the others.
    """
    from functools import partial

    from homelab.model import Action
    from homelab.runtime.clock import start_thread

    report = context.report
    in_turn = [node for node in nodes if node.action is Action.REPLACE and node.facts.found.is_running]

    def guarded(node: NodePlan, job: Callable[[], None]) -> None:
        try:
            job()
        except Exception as defect:  # noqa: BLE001
            report.add_defect(node.name, defect)

    def work_on(node: NodePlan) -> None:
        with report.at_work(node.name):
            guarded(node, partial(work, node))

    started = [start_thread(partial(work_on, node), node.name) for node in nodes if node not in in_turn]
    if in_turn:
        from homelab.vm_manager.rolling_rebuild import replace_in_turn

        turns = partial(replace_in_turn, context, vms, in_turn, work_on)
        started.append(start_thread(partial(guarded, in_turn[0], turns), in_turn[0].name))
    context.journal.interruption.wait_for(started, report.on_interrupt)


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None) -> int:
    """Run the command line `argv`, by default that of the process, and return the exit code (see errors.ExitCode)."""
    from homelab.cli import app

    return app.main(argv, clock=clock)


def start() -> NoReturn:
    """Run the command line and end the process. `homelab` scripts that earlier versions installed call this."""
    from homelab.cli import app

    app.start()


if __name__ == "__main__":
    start()
