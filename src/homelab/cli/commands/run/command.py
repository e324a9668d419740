"""Runs the workflow in main.py, then the tasks that follow a run: offers to rebuild, renewal and backup."""

import argparse
from pathlib import Path

from homelab import config
from homelab.cli.commands.run import k3s_args, unresponsive_vms
from homelab.cli.common import App
from homelab.cli.options import RUN_EXIT_CODES, RUN_OPTIONS, CommandParser, add_shared_options, read_request
from homelab.clients.proxmox import offline
from homelab.context import Context, lifecycle
from homelab.errors import run_hint
from homelab.k3s_manager import K3sManager
from homelab.main import reconcile
from homelab.model import Plan
from homelab.model.settings import DEFAULT_REQUEST, Request
from homelab.operations import renew
from homelab.report import Report, notifications
from homelab.runtime.invocation import command

_SETTINGS = """\
Settings are read from the file named by --env or HOMELAB_ENV. Otherwise homelab
uses the first .env that it finds in these directories: src/homelab and the
project root (only in a clone of the project), the current directory, and
~/.config/homelab. Environment variables override the file. To see all settings,
run `homelab init --example`."""


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Create, start or rebuild the VMs in .env as needed, and join them to the k3s\n"
        "cluster. Healthy VMs are not changed, so you can run this at any time.\n"
        "It asks before it applies a change of K3S_SERVER_ARGS or K3S_AGENT_ARGS.\n"
        "This is the default command: `run` is optional unless a NAME follows."
    )
    parser.epilog = (
        f"{RUN_EXIT_CODES}\n\ncreate-cluster, undo, data-disk and renew use the same exit codes.\n\n{_SETTINGS}"
    )
    add_shared_options(parser, *RUN_OPTIONS, "--dry-run", "--yes", takes_names=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Run the workflow. With --cron, also send the notifications, even if the run fails."""
    report = app.report
    report.is_dry_run = args.dry_run
    report.is_cron = args.cron and not args.dry_run
    is_offline = False

    def run_with_config() -> int:
        nonlocal is_offline
        with app.use_config(read_request(args)) as settings:
            report.next_step = describe_how_to_apply(settings.request)
            is_offline = report.is_cron and offline.stays_offline(settings, app.clock)
            if is_offline:
                report.news = lambda _notices, _examined: ()  # only --json and the exit code report it
                raise offline.no_network_error()
            with lifecycle.opened(settings, app.via, report, app.clock, is_dry_run=args.dry_run) as context:
                return run_workflow(context, is_confirmed=args.yes)

    code = report.exit_code_of(run_with_config)
    if report.is_cron and not is_offline:
        notify_run_result(args.env, report, code, app.clock.now())
    return code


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
    from homelab.cli.commands import backup  # noqa: PLC0415 - like every command, it is loaded only when needed

    if plan and plan.k3s.problem:
        backup.suggest_restore_if_servers_are_lost(context, plan)
    if context.config.backup.is_scheduled and context.report.is_cron:
        backup.create_backup_if_due(context)


def notify_run_result(env_file: Path | None, report: Report, code: int, now: float) -> None:
    """Send the result of an unattended run to PING_URL and NOTIFY_URL, even if `.env` is invalid."""

    end = notifications.RunSummary(code, report.printed, report.in_full())
    messages_dir = lifecycle.state_root() / "messages"
    for problem in notifications.send(
        config.load_message_config(env_file), end, messages_dir, config.file_id(env_file), now
    ):
        report.problem(problem, "warning")
