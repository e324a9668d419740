"""Runs the workflow in main.py, then the tasks that follow a run: offers to rebuild, renewal and backup."""

from __future__ import annotations

from homelab.context import Context
from homelab.main import reconcile


def run(context: Context) -> int:
    """Bring every node to its wanted state and say what came of it; returns the exit code."""
    reconcile(context)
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
