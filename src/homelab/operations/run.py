"""Runs the workflow in main.py, then the tasks that follow a run: offers to rebuild, renewal and backup."""

from homelab.context import Context
from homelab.errors import run_hint
from homelab.k3s_manager import K3sManager
from homelab.main import reconcile
from homelab.model import Plan
from homelab.model.settings import DEFAULT_REQUEST, Request
from homelab.operations import k3s_args, renew, unresponsive_vms
from homelab.runtime.invocation import command


def describe_how_to_apply(request: Request, *words: str) -> str:
    """Return the next step after a dry run of the command `words`."""
    if request == DEFAULT_REQUEST:
        return run_hint("To apply this plan, run:", command(*words))
    return "To apply this plan, repeat the command without `plan` or `--dry-run`."


def run_workflow(context: Context, *, is_confirmed: bool = False) -> int:
    """Reconcile every node, run the follow-up tasks, print the result and return the exit code."""
    result = reconcile(context)
    if result.unresponsive:
        unresponsive_vms.offer_rebuilds(context, result)
    if result.plan and not context.is_dry_run:
        k3s_args.apply_changes(context, result.plan, is_confirmed=is_confirmed)
    if context.config.policy.renew_after_days and context.config.request.is_unattended:
        renew.renew_next_due_vm(context)
    if result.plan and context.report.is_cron:
        for warning in K3sManager(context).check_certificates(result.plan):
            context.report.warn(warning)
    if context.report.is_cron or (result.plan and result.plan.k3s.problem):
        _run_backup_tasks(context, result.plan)
    return context.report.finish()


def _run_backup_tasks(context: Context, plan: Plan | None) -> None:
    """Suggest a restore if all servers are lost, and take the scheduled backup if one is due."""
    from homelab.operations import backup  # noqa: PLC0415 - slow to load, and most runs do not need it

    if plan and plan.k3s.problem:
        backup.suggest_restore_if_servers_are_lost(context, plan)
    if context.config.backup.is_scheduled and context.report.is_cron:
        backup.create_backup_if_due(context)
