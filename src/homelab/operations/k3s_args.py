"""Applies a change of K3S_SERVER_ARGS or K3S_AGENT_ARGS at the end of a run, once the user has confirmed it."""

from collections.abc import Iterator, Sequence

from homelab import main
from homelab.context import Context
from homelab.context.prompts import Prompter
from homelab.errors import HomelabError, Interrupted, run_hint
from homelab.k3s_manager.backup import directory
from homelab.k3s_manager.cluster import args_file
from homelab.k3s_manager.options.args import PendingChange, find_outdated, plan_args
from homelab.k3s_manager.options.drop_ins import DropInUpdater
from homelab.main import Managers
from homelab.model import Outcome, Plan, Status
from homelab.model.k3s_args import ArgsChange
from homelab.model.settings import Role, VmRequest
from homelab.report.text import count_of
from homelab.runtime.invocation import command
from homelab.state import args_backup
from homelab.state.k3s_change import list_unfinished_changes

PURPOSE = "change of k3s options"


def apply_changes(context: Context, plan: Plan, *, is_confirmed: bool) -> None:
    """Ask, take a backup and restart k3s on one node at a time. Without confirmation, only report the change.

    `plan` is that of the run. If it shows no outdated node, nothing is contacted.
    """
    report = context.report
    if context.journal.interruption.is_requested or not find_outdated(context.config, plan):
        return
    if list_unfinished_changes(context.journal) and context.result.count(Status.FAILED):
        return  # a node that could not be rolled back comes first
    context = context.asking({vm.config.number: VmRequest() for vm in plan.nodes})
    managers = Managers.create(context)
    with report.at_work(text="checking the new k3s options"):
        args_plan = plan_args(context, managers.k3s, main.make_plan(context, managers))
    report.add(args_plan.failures)
    changes = [change for change in args_plan.changes if change.plan.was_running]
    if not changes:
        return
    if is_confirmed:
        for line in _describe(changes):
            report.note(line)
    elif not _ask(context, changes):
        report.add(_list_pending(changes))
        return
    try:
        context.marker.acquire()
        _back_up(context, managers, changes)
    except Interrupted:
        raise
    except HomelabError as error:
        report.add([Outcome.failed("k3s", error.problem)])
        return
    DropInUpdater(context, managers.k3s).apply_all([change.to_drop_in_change() for change in changes])


def _ask(context: Context, changes: Sequence[PendingChange]) -> bool:
    prompter = Prompter(context.report)
    question = f"Back up the cluster and restart k3s on {count_of(len(changes), 'node')}, one at a time?"
    return prompter.can_prompt and prompter.agreed(list(_describe(changes)), question)


def _group_by_difference(changes: Sequence[PendingChange]) -> dict[ArgsChange, str]:
    """Return each difference with the names of the nodes that have it."""
    return {
        change.difference: ", ".join(other.node.name for other in changes if other.difference == change.difference)
        for change in changes
    }


def _describe(changes: Sequence[PendingChange]) -> Iterator[str]:
    for difference, names in _group_by_difference(changes).items():
        yield f"{difference.key} has changed for {names}:"
        yield from (f"  {line}" for line in difference.list_details())


def _list_pending(changes: Sequence[PendingChange]) -> Iterator[Outcome]:
    cure = run_hint("To apply the change, which restarts k3s on one node at a time, run:", command("--yes"))
    for difference, names in _group_by_difference(changes).items():
        what = f"{difference.key} has changed and is not applied to {names} yet"
        yield Outcome("k3s", Status.SKIPPED, what, difference.summarize(), cure)


def _back_up(context: Context, managers: Managers, changes: Sequence[PendingChange]) -> None:
    """Take a backup, unless an earlier run took one for this change and has applied it to some nodes."""
    from homelab.k3s_manager.backup import safety  # noqa: PLC0415 - slow to load, and most runs take no backup

    config = context.config.k3s
    goal = [args_file.digest_of(config.args_for(role)) for role in (Role.SERVER, Role.AGENT)]
    names = {change.node.name for change in changes}
    earlier = args_backup.find(context.journal, goal)
    if earlier and names < earlier.nodes and directory.has_file(earlier.path):
        context.report.note(f"Resuming the {PURPOSE}. Its backup is {earlier.path}")
        return
    facts = managers.health.observe()  # the prompt may have been open for a long time
    if path := safety.take_safety_backup(context, facts, managers.k3s.cluster, PURPOSE):
        args_backup.record(context.journal, goal, path, names)
