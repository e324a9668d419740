"""`homelab renew [NAME ...]`: gives VMs a fresh Ubuntu, one after the other, and stays until the last one is done."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence

from homelab import cli
from homelab import main as run
from homelab.clock import Clock, Pace, Wait, minute_of_day, wait_for
from homelab.commands import last_backups
from homelab.commands.starting import exit_code_with_vms
from homelab.context import Context
from homelab.errors import ExitCode, HomelabError, Interrupted, TimedOut
from homelab.health_checker import VMHealthChecker
from homelab.image_manager import ImageManager
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.belongings_restore import staying_behind
from homelab.model import Action, K3sFacts, NodePlan, Outcome, Plan, Status, without_name
from homelab.program import command
from homelab.proxmox.busy import has_backup
from homelab.renewal import Step, Work, in_order, is_due, step_for, with_belongings
from homelab.report import Report
from homelab.settings import Request, RequestByName
from homelab.ubuntu.apt import AGENT
from homelab.ubuntu.belongings import on_system_disk
from homelab.ubuntu.packages import FOR_VOLUMES
from homelab.vm_manager.adding import check_room_with_new_system
from homelab.workers import Workers

STEADY_S = 60
"""So long has a VM to be well before the next one is touched."""
PATIENCE_S = 1800
"""How long a run by hand waits for the cluster before each VM."""
PACE = Pace(first_s=5, longest_s=15)


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None, prog: str = "homelab renew") -> int:
    """Renew, or with --dry-run only say what would be done; returns the exit code of a run."""
    return exit_code_with_vms(
        lambda: parse_arguments(argv, prog),
        lambda context, given: _renew(context, given.names),
        clock,
        lambda given: RequestByName(renewed=tuple(given.names)),
    )


def _renew(context: Context, names: Sequence[str]) -> int:
    """Say what each VM gets, then give it to them. Raises HomelabError if the cluster cannot be asked."""
    report, k3s, named = context.report, K3sManager(context), context.config.request.replaced
    report.resumed_by = command("renew", *names)
    run.settle_earlier_runs(context)
    plan, steps = _find(context, k3s, named)
    if plan.k3s.problem and not any(step.is_begun for step in steps):  # the VM of one may be the only server
        raise HomelabError(*plan.k3s.problem)
    with report.at_work(text="looking at what is on the system disks"), Workers() as pool:
        steps = list(pool.map(lambda step: _looked_into(report, k3s, step), steps))
        steps = list(pool.map(lambda step: _if_all_steps_can_follow(context, k3s, step, plan.k3s), steps))
    for step in steps:
        report.say(step.description)
    wanted = [step for step in steps if step.work is not Work.NOTHING]
    if wanted:
        _announce(context, wanted)
    if context.is_dry_run:
        return ExitCode.OK
    report.note_plan(plan)
    for step in steps:
        if step.node.facts.vm and step.node.facts.vm.is_running:
            report.add_running(step.node.name, step.node.facts.vm.vmid)
        if step.work is Work.NOTHING:
            status = Status.FAILED if step.is_named else Status.SKIPPED if step.cure else Status.OK
            report.add([Outcome(step.node.name, status, f"{step.name} is not renewed", step.why, step.cure)])
    context.journal.interruption.run_to_its_end(lambda: _work_on(context, k3s, wanted), report.on_interrupt)
    return report.finish()


def _announce(context: Context, steps: Sequence[Step]) -> None:
    ways = {
        Work.FRESH: f"to the old system with {command('undo NAME')}",
        Work.UPDATES: "after updates only a backup",
    }
    last_backups.announce(
        context,
        [step.node.facts.found for step in steps],
        "Apps that cannot move to another VM are away for up to about 8 minutes, one VM after the other",
        ", ".join(dict.fromkeys(ways[step.work] for step in steps)),
    )


def renew_one_that_is_due(context: Context) -> None:
    """In an unattended run that found all well: renew the VM whose turn it is, if RENEW_AFTER_DAYS wants that now."""
    policy, now = context.config.policy, context.clock.now()
    is_time = policy.renew_window is None or policy.renew_window.has(minute_of_day(now))
    if not (policy.renew_after_days and is_time and context.report.is_all_well):
        return
    k3s = K3sManager(context)
    try:
        plan, steps = _find(context, k3s, frozenset())
    except Interrupted:
        raise
    except HomelabError as error:  # such as an image server that is away: the home itself is well
        context.report.note(f"no VM is renewed now: {error}")
        return
    if plan.k3s.problem:
        return
    for step in steps:
        if step.work is Work.NOTHING or step.moves_data or not is_due(step.node, now, policy.renew_after_days):
            continue
        looked_into = _looked_into(context.report, k3s, step)
        if looked_into.work is not Work.NOTHING:
            _work_on(context, k3s, [looked_into])
            return
        context.report.note(f"{step.name} is not renewed: {looked_into.why}")


# --- what is to be done -----------------------------------------------------------------------------------------------


def _find(context: Context, k3s: K3sManager, named: frozenset[int]) -> tuple[Plan, list[Step]]:
    """What the VMs with these numbers get, or all of them, in order, and the plan that this is from."""
    wanted = named or frozenset(node.number for node in context.config.nodes_in_run)
    looking = context.asking(Request(replaced=wanted, unnamed=wanted - named))
    images = ImageManager(looking)
    plan = run.planned(looking, VMHealthChecker(looking, k3s), images)
    newest = images.newest()
    steps = [
        step_for(node, newest, is_named=bool(named), is_member_wanted=context.config.k3s.is_join_wanted)
        for node in plan.nodes
    ]
    return plan, in_order(steps, plan.k3s)


def _looked_into(report: Report, k3s: K3sManager, step: Step) -> Step:
    """Only updates for a VM whose system disk has what its owner put there; nothing if that cannot be seen."""
    if step.work is not Work.FRESH or step.is_begun:
        return step
    if step.is_named:
        return _with_what_stays(report, k3s, step)
    try:
        own = (*FOR_VOLUMES, AGENT, *(package.partition("=")[0] for package in step.node.config.packages))
        with report.at_work(step.node.name):
            found = on_system_disk(k3s.shell(step.node), step.node.facts.past.image, own)
        return with_belongings(step, found)
    except Interrupted:
        raise
    except HomelabError as error:
        return step._replace(work=Work.NOTHING, why=f"what is on its system disk cannot be seen: {error}")


def _with_what_stays(report: Report, k3s: K3sManager, step: Step) -> Step:
    """Name the mounts and files in /home that will not come along. The VM is renewed also if that cannot be seen."""
    try:
        with report.at_work(step.node.name):
            found, cure = staying_behind(k3s.shell(step.node), step.name)
    except Interrupted:
        raise
    except HomelabError:
        return step._replace(why="what stays on the old disk cannot be seen")
    return step._replace(why=f"on the old disk stay {found}", cure=cure) if found else step


def _if_all_steps_can_follow(context: Context, k3s: K3sManager, step: Step, cluster: K3sFacts) -> Step:
    """The k3s data of a VM is not copied to a data disk unless the new system after it has all that it needs."""
    if not step.moves_data:
        return step
    from homelab.preflight.checks import Preflight  # only a run that makes VMs needs it

    try:
        with context.report.at_work(step.node.name):
            check_room_with_new_system(context, k3s, step.node)
            rebuilt = NodePlan(step.node.facts, Action.REPLACE, step.node.reason)
            obstacles = Preflight(context, ImageManager(context)).check_node(rebuilt, cluster).obstacles
    except Interrupted:
        raise
    except HomelabError as error:
        obstacles = (error.problem,)
    if not obstacles:
        return step
    work = Work.NOTHING if step.is_named else Work.UPDATES
    why = without_name(str(obstacles[0]), step.node.name)
    return step._replace(work=work, moves_data=False, why=why, cure=obstacles[0].cure)


# --- doing it ---------------------------------------------------------------------------------------------------------


def _work_on(context: Context, k3s: K3sManager, steps: Sequence[Step]) -> None:
    """One VM after the other, until one fails or the cluster is not well. Everything is reported."""
    report, before = context.report, None
    for number, step in enumerate(steps):
        if step.is_named:  # what is named again gets one more fresh system
            report.resumed_by = command("renew", *(one.name for one in steps[number:]))
        node, left = step.node.name, ", ".join(one.name for one in steps[number + 1 :])
        try:
            if not step.is_begun:
                before = k3s.ready_workloads() if before is None else before
                _wait_for_cluster(context, k3s, step, before, steady_s=STEADY_S if number else 0)
        except Interrupted:
            return
        except HomelabError as error:
            is_no_hurry = isinstance(error, TimedOut) and context.config.request.is_unattended
            status = Status.SKIPPED if is_no_hurry else Status.FAILED
            report.add([Outcome(node, status, error.what, error.why, error.cure)])
            return
        _renew_one(context, step)
        if report.has_failed(node):
            report.add([Outcome(node, Status.SKIPPED, f"not renewed after that: {left}")] if left else [])
            return


def _renew_one(context: Context, step: Step) -> None:
    """Run for this VM alone; a second time if its data is to move first, or an earlier run had got nowhere."""
    one, nobody = frozenset({step.node.config.number}), frozenset[int]()
    if begun := step.node.facts.past.rebuild:
        now = run.bring_up(context.asking(Request(replaced=one))).get(step.node.name)
        if now is None or now.config.volume(begun.drive) != begun.volume:
            return
    if step.moves_data:
        run.bring_up(context.asking(Request(replaced=one, moved=one)))
    if not context.report.has_failed(step.node.name):
        patched = one if step.work is Work.UPDATES else nobody
        run.bring_up(context.asking(Request(replaced=one, patched=patched, unnamed=nobody if step.is_named else one)))


def _wait_for_cluster(
    context: Context, k3s: K3sManager, step: Step, before: Mapping[str, int], steady_s: float
) -> None:
    """Wait until the VM may go down for a while, and still may `steady_s` later. With --cron, only look.

    Raises TimedOut with the reasons why it may not.
    """
    clock, patience_s = context.clock, 0 if context.config.request.is_unattended else PATIENCE_S
    vm = step.node.facts.found
    found: tuple[str, ...] = ()

    def reasons() -> tuple[str, ...]:
        nonlocal found
        found = k3s.reasons_to_wait(step.name, before)
        found += (f"a backup runs on {vm.node}",) if has_backup(context.pve, vm.node, vm.vmid) else ()
        if found:
            context.report.progress(f"{step.name}: waiting: {'; '.join(found)}")
        return found

    try:
        with context.report.at_work(step.node.name):
            wait_for(reasons, lambda seen: not seen, Wait("", patience_s, clock, pace=PACE))
            if steady_s:
                clock.sleep(steady_s)
                wait_for(reasons, lambda seen: not seen, Wait("", patience_s, clock, pace=PACE))
    except TimedOut as error:
        cure = f"nothing, if that ends by itself: {command('renew')} goes on"
        raise TimedOut(f"{step.name} is not renewed yet", "; ".join(found), cure) from error


def parse_arguments(argv: Sequence[str] | None, prog: str = "homelab renew") -> argparse.Namespace:
    """Parse the command line. Raises SystemExit as argparse does."""
    parser = argparse.ArgumentParser(
        prog=prog,
        description="Give each VM whose system is from an older image a fresh Ubuntu, one after the other; in k3s it "
        "goes on as it was. A VM with packages, cron jobs or files of yours on its system disk gets updates instead, "
        "unless you name it. If it is broken off, the same command goes on.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{cli.VM_NAME}; default: all")
    parser.add_argument("--dry-run", action="store_true", help="show what each VM would get, and change nothing")
    cli.add_usual_options(parser)
    return parser.parse_args(argv)
