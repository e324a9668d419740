"""Brings every configured Proxmox node to one healthy VM joined to the k3s cluster: the run, top to bottom."""

from __future__ import annotations

import sys

from homelab.runtime import process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path
    from typing import NoReturn

    from homelab.context import Context
    from homelab.health_checker import VMHealthChecker
    from homelab.image_manager import ImageManager
    from homelab.k3s_manager import K3sManager
    from homelab.k3s_manager.finalize import Completion
    from homelab.model import K3sFacts, NodeFacts, NodePlan, Plan, VmFacts
    from homelab.report import Report
    from homelab.runtime.clock import Clock
    from homelab.vm_manager import VmManager


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None) -> int:
    """Run once; returns the exit code (see errors.ExitCode). `argv` is by default that of the process.

    Everything is imported where it is needed: for --help little is, and Ctrl-C ends the process meanwhile.
    """
    from homelab.cli import parser
    from homelab.runtime import invocation

    words = parser.in_plain_form(sys.argv[1:] if argv is None else argv)
    if (at := parser.place_of_own_command(words)) is not None:
        from homelab.cli.commands import module

        name = words.pop(at)
        return int(module(name).main(words, clock=clock, prog=f"{invocation.as_called()} {name}"))
    try:
        options = parser.parse_arguments(words)
    except SystemExit as usage:
        return int(usage.code or 0)
    from homelab import config, context
    from homelab.cli import commands, common
    from homelab.report import Report
    from homelab.runtime.clock import SystemClock, ended_like_ctrl_c

    is_cron = options.request.is_unattended and not options.is_dry_run
    report = Report(options.is_json, options.is_quiet, options.is_verbose, options.is_dry_run, is_cron)
    clock = clock or SystemClock()
    is_offline = False

    def work() -> int:
        nonlocal is_offline
        settings = config.load(options.env_file, options.via)
        with invocation.reading(options.env_file), ended_like_ctrl_c():
            settings = common.with_request(settings, options.request, options.via, report, clock)
            if options.command:
                return int(commands.module(options.command).run(settings, options.via, report, clock))
            if is_cron:
                from homelab.clients.proxmox import offline

                if is_offline := offline.stays_offline(settings, clock):
                    report.news = lambda _notices, _examined: ()  # only --json and the exit code say it
                    raise offline.error()
            with context.opened(settings, options.via, report, clock, is_dry_run=options.is_dry_run) as opened:
                return run(opened)

    code = report.exit_code_of(work)
    if is_cron and not is_offline:
        tell_end(options.env_file, report, code, clock.now())
    return code


def tell_end(env_file: Path | None, report: Report, code: int, now: float) -> None:
    """Tell those that PING_URL and NOTIFY_URL name how an unattended run ended, also one with a wrong `.env`."""
    from homelab import config
    from homelab.context import lifecycle
    from homelab.report import notifications
    from homelab.runtime import invocation

    end = notifications.End(code, report.printed, report.in_full())
    folder = lifecycle.state_root() / "messages"
    with invocation.reading(env_file):
        for problem in notifications.send(config.messages(env_file), end, folder, config.file_id(env_file), now):
            report.problem(problem, "warning")


def run(context: Context) -> int:
    """Bring every node to its wanted state and say what came of it; returns the exit code."""
    bring_up(context)
    if context.report.hanging:
        from homelab.cli.commands.run import unresponsive_vms

        unresponsive_vms.offer_rebuilds(context)
    if context.report.plan and context.report.plan.k3s.problem:
        from homelab.cli.commands import backup

        backup.name_last_if_servers_are_lost(context, context.report.plan)
    if context.config.policy.renew_after_days and context.config.request.is_unattended:
        from homelab.cli.commands import renew

        renew.renew_one_that_is_due(context)
    if context.config.backup.is_scheduled and context.report.is_cron:
        from homelab.cli.commands import backup

        backup.make_one_if_due(context)
    return context.report.finish()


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
    was_known, before = before.is_known, result.cluster or before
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


def start() -> NoReturn:
    """The command `homelab`."""
    process.begin()
    process.end(main())


if __name__ == "__main__":
    start()
