"""`homelab restore FILE [ADDRESS]`: restores a k3s cluster from a backup, on its old VMs or on new ones."""

import argparse
import shlex
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from homelab import context
from homelab.cli.backup_list import load_backup_settings
from homelab.cli.commands.restore import messages, rollback, setup_scripts, source, vzdump, write_env
from homelab.cli.commands.restore.checks import NOT_RESTORED, find_blockers
from homelab.cli.commands.restore.inventory import RestoreInventory, take_inventory
from homelab.cli.commands.restore.keyring import Keyring
from homelab.cli.commands.restore.request import RestoreRequest
from homelab.cli.commands.restore.steps import ClusterRestorer, limit_to_missing_vms
from homelab.cli.common import App
from homelab.cli.options import SKIP_SETUP_SCRIPT_HELP, CommandParser, add_connection_options, parse_path
from homelab.context import Context
from homelab.context.prompts import NO_TERMINAL, Prompter, Question, TypedName
from homelab.errors import RESUME_CURE, CannotBegin, ExitCode, HomelabError, Interrupted, Problem, join_hints, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup import archive
from homelab.k3s_manager.backup.catalog import Origin
from homelab.k3s_manager.backup.manifest import Backup
from homelab.k3s_manager.backup.restorability import NEW_ADDRESS_OPTION
from homelab.k3s_manager.backup.restore import NEW_ADDRESS_TIMEOUT_S
from homelab.k3s_manager.backup.rollback_point import CANNOT_ROLL_BACK
from homelab.k3s_manager.finalize import describe_cluster, list_final_states
from homelab.k3s_manager.service.download import create_downloader
from homelab.main import Managers, make_plan, reconcile
from homelab.model import Outcome
from homelab.model.settings import Config, NodeConfig, Role, Secret, StoppedVm, is_address
from homelab.operations import create_cluster, kubeconfig, runner
from homelab.operations.runner import Procedure
from homelab.report import Conclusion, Report
from homelab.runtime.clock import handle_termination_signals
from homelab.runtime.invocation import command
from homelab.state import destroyed, restore_progress, rollback_progress
from homelab.state.journal import is_being_destroyed
from homelab.state.restore_progress import RestoreProgress, RestoreStep
from homelab.state.trust_store import ClusterStore
from homelab.state.vm_notes import format_time
from homelab.vm_manager.recovery import find_run_blocker, recover_earlier_runs

INTERRUPTED = Outcome.failed("k3s", Problem("the restore is not finished", "it was interrupted", RESUME_CURE))
ROLLBACK_HELP = (
    "undo the last upgrade: stop k3s, and return the cluster to the data and k3s version of that backup, or of FILE"
)


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Restore a k3s cluster from a backup when all of its servers are lost or stopped. Missing VMs are created "
        "again. Existing VMs, such as those restored from Proxmox backups, keep their volumes. If the restore is "
        "interrupted, run the same command again to resume it."
    )
    parser.add_argument("file", nargs="?", type=parse_path, metavar="FILE", help="a backup file, or `latest`")
    write_env.add_arguments(parser)
    parser.add_argument("--rollback", action="store_true", help=ROLLBACK_HELP)
    identity = "decrypt the backup with this age or SSH private key (repeatable)"
    parser.add_argument("--identity", action="append", default=[], type=parse_path, metavar="FILE", help=identity)
    parser.add_argument("--dry-run", action="store_true", help="show what would be done and change nothing")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    off = "confirm that this k3s server outside Proxmox is off and will stay off (repeatable)"
    parser.add_argument("--off", action="append", default=[], metavar="NAME", help=off)
    new_address = f"try for {NEW_ADDRESS_TIMEOUT_S // 60} minutes to restore etcd on a server whose address has changed"
    parser.add_argument(NEW_ADDRESS_OPTION, action="store_true", help=new_address)
    parser.add_argument("--skip-setup-script", action="store_true", help=SKIP_SETUP_SCRIPT_HELP)
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Show what is restored and how, ask for confirmation, and restore."""
    request = RestoreRequest(Keyring(args.identity, app.report), args.yes, tuple(args.off), args.new_address)
    if args.rollback:
        return _run_rollback(args, app, request)
    path = source.check_file(args.file)
    if path == source.LATEST:
        find_origin = partial(_read_origin, app)
        path = source.find_latest(load_backup_settings(app), app.report, app.clock.now(), request.keyring, find_origin)
    with handle_termination_signals(), request.keyring.decrypted(path) as args.file:
        backup = archive.read(args.file)
        settings = write_env.load_or_write_settings(backup, args, app.report, app.clock)
        settings = with_setup_scripts(settings, backup, args.file, app.report, are_skipped=args.skip_setup_script)
        with context.opened(
            adapt_settings(settings), app.via, app.report, app.clock, is_dry_run=args.dry_run
        ) as opened:
            return restore(opened, settings, backup, args.file, request)


def _run_rollback(args: argparse.Namespace, app: App, request: RestoreRequest) -> int:
    if args.address or args.place:
        cure = "Remove ADDRESS and --place, or remove --rollback to restore a lost cluster."
        raise CannotBegin(CANNOT_ROLL_BACK, "a rollback uses the machines that the cluster has now", cure)
    with app.open_context(is_dry_run=args.dry_run) as opened:
        return rollback.run(opened, args.file, request)


def _read_origin(app: App) -> Origin | None:
    with app.open_context(is_dry_run=True) as opened:
        return source.read_origin(opened)


def with_setup_scripts(settings: Config, backup: Backup, file: Path, report: Report, *, are_skipped: bool) -> Config:
    """Apply --skip-setup-script, or fall back to the backup's copies of missing scripts with a warning."""
    if are_skipped:
        return replace(settings, request=settings.request._replace(skips_setup_script=True))
    settings, warnings = setup_scripts.with_backup_copies(settings, backup, file)
    for warning in warnings:
        report.warn(warning)
    return settings


def adapt_settings(settings: Config) -> Config:
    """Return the settings adapted for a restore.

    There is no cluster to join until the first server runs, and no VM is rebuilt.
    """
    return replace(
        settings,
        k3s=settings.k3s._replace(existing_servers=(), is_new_cluster=True, version=None),
        policy=settings.policy._replace(stopped_vm=StoppedVm.START),
        request=settings.request._replace(is_restore=True),
    )


def restore(context: Context, settings: Config, backup: Backup, file: Path, request: RestoreRequest) -> int:
    """Check, confirm and run the restore, or resume it, and return the exit code.

    `settings` are the user's unmodified settings, whereas `context.config` is adapted for the restore.
    """
    report = context.report
    token = backup.token.reveal().strip()
    report.hide(Secret(token), Secret(token.rpartition(":")[2]))
    report.resumed_by = command(
        "restore",
        shlex.quote(str(file.absolute())),
        *[NEW_ADDRESS_OPTION] * request.allows_new_address,
        *request.keyring.options,
    )
    progress = RestoreProgress(context.journal, archive.database_sha256(file))
    refusal = find_run_blocker(replace(context, config=settings))
    if refusal and (is_being_destroyed(context.journal) or (progress.server_address and not progress.is_begun)):
        return report.refuse_to_start([refusal])
    if progress.server_address:
        return _join_others(context, settings, backup, progress)
    if restore_progress.find_unfinished_backup(context.journal):
        recover_earlier_runs(context)  # Proxmox may still be creating or starting a VM
    inspect = partial(take_inventory, context, backup, progress, allows_new_address=request.allows_new_address)
    inventory = inspect()
    if problems := find_blockers(inventory, settings) or tuple(_check_vm_creation(context, inventory, progress)):
        if inventory.is_cluster_running and not context.is_dry_run:
            _abandon_unfinished(context)
        return report.refuse_to_start(problems)
    _show_plan(context, settings, inventory, progress)
    if context.is_dry_run:
        return ExitCode.OK
    if not progress.is_begun or inventory.has_old_servers:
        if not _is_confirmed(context, inventory, request):
            report.say(runner.NOTHING_CHANGED)
            return ExitCode.FAILED
        inventory = inspect()  # the prompt may have been open for a long time
        if problems := find_blockers(inventory, settings):
            return report.refuse_to_start(problems)
    if not _start_cluster(context, inventory, file, progress):
        return report.finish()
    return _join_others(context, settings, backup, progress)


def _abandon_unfinished(context: Context) -> None:
    """End an unfinished restore whose cluster came back another way, because it would block all other runs.

    A rollback is not ended: its cluster responds while some nodes are still stopped.
    """
    is_rollback = rollback_progress.find_unfinished_rollback(context.journal) is not None
    if restore_progress.find_unfinished_backup(context.journal) and not is_rollback:
        restore_progress.record_restore_end(context.journal)
        context.report.say("The cluster is running, so the unfinished restore on this machine was cancelled.")


def _show_plan(context: Context, settings: Config, inventory: RestoreInventory, progress: RestoreProgress) -> None:
    if not progress.is_begun:
        vzdump.suggest_vm_backups(context, inventory)
    for line in messages.describe_plan(inventory):
        context.report.say(line)
    new_vms = [target.name for target in inventory.places if target.needs_creation]
    for problem in messages.describe_driver_volumes(inventory.backup.manifest, new_vms):
        context.report.say(f"  Volumes: {problem}.")
    for warning in messages.list_warnings(inventory):
        context.report.warn(warning)
    if settings.k3s.version not in (None, inventory.backup.manifest.k3s_release):
        context.report.warn(
            f"K3S_VERSION={settings.k3s.version} is ignored. All VMs get the k3s version of the backup."
        )


def _check_vm_creation(context: Context, inventory: RestoreInventory, progress: RestoreProgress) -> Iterator[Problem]:
    """Yield the problems that prevent creating the missing VMs.

    Raise HomelabError if the backup's k3s release is unavailable.
    """
    releases = create_downloader(context)
    releases.check(inventory.backup.manifest.k3s_release)
    releases.install_script()
    if not progress.is_begun and any(target.facts.vm is None for target in inventory.places):
        creation_context = limit_to_missing_vms(context, inventory)
        plan = make_plan(creation_context, Managers.create(creation_context))
        yield from (problem for node in plan.nodes if not node.is_write for problem in node.problems)


def _is_confirmed(context: Context, inventory: RestoreInventory, request: RestoreRequest) -> bool:
    """Return whether the user confirms the restore, and that each server outside this Proxmox cluster is off.

    Raise CannotBegin if a prompt is needed and there is no terminal.
    """
    names = [name for name in inventory.external_servers if name not in request.off]
    no_terminal_error = CannotBegin(
        NOT_RESTORED,
        f"Proxmox cannot confirm that the k3s server {' and '.join(names)} is off, and {NO_TERMINAL}",
        f"If it is off and will stay off, add: {' '.join(f'--off {name}' for name in names)}",
    )
    question = "Proxmox cannot confirm that the k3s server {} is off. If it is and will stay off, type its name"
    prompter = Prompter(context.report)
    if not all(prompter.confirm(TypedName(question.format(name), name, no_terminal_error)) for name in names):
        return False
    return request.is_confirmed or prompter.confirm(Question("Restore the cluster?"))


def _start_cluster(context: Context, inventory: RestoreInventory, file: Path, progress: RestoreProgress) -> bool:
    """Create the VMs and start the first server. Return whether that worked, and report the reason if not."""
    report = context.report

    def begin() -> None:
        progress.begin(str(file.absolute()))
        destroyed.remove_marker(context.folder)

    runner.carry_out(context, Procedure(begin))
    restorer = ClusterRestorer(context, inventory, file, progress)
    try:
        recover_earlier_runs(context)
        vms = restorer.create_missing_vms()
        runner.shield(context, partial(restorer.start_cluster, vms))
    except Interrupted:
        report.add([INTERRUPTED])
        return False
    except HomelabError as error:
        cure = join_hints(error.cure.replace(RESUME_CURE, "").strip(), RESUME_CURE)  # a plain run would do nothing
        report.add([Outcome.failed("k3s", error.problem._replace(cure=cure))])
        return False
    context.result.keep_only_changes()
    return True


def _join_others(context: Context, settings: Config, backup: Backup, progress: RestoreProgress) -> int:
    """Join the other VMs with a normal run, set this machine up to use the cluster, and return the exit code.

    Later runs finish whatever fails here.
    """
    report = context.report
    if context.is_dry_run:
        report.say(f"The cluster is running at {progress.server_address}. The other VMs would join it.")
        return ExitCode.OK
    k3s = context.config.k3s._replace(existing_servers=(progress.server_address,), is_new_cluster=False)
    context = replace(
        context, config=replace(context.config, k3s=k3s, nodes=_with_roles(context.config, backup, progress))
    )
    reconcile(context)
    if context.journal.interruption.is_requested:
        report.add([INTERRUPTED])
        return report.finish()
    report.add(_describe_lost_volumes(context.config, backup, progress))
    saved_message = ""
    try:
        saved_message = _save_servers(context, settings)
    except HomelabError as error:
        report.add([Outcome.failed("k3s", error.problem)])
    new_vms = _list_created_vms(context.config, progress)
    for warning in messages.list_omissions(backup, new_vms):  # a resumed restore has not shown the plan
        report.warn(warning)
    conclusion = _conclude(context, saved_message)
    exit_code = report.finish(conclusion)
    restore_progress.record_restore_end(context.journal)
    return exit_code


def _with_roles(settings: Config, backup: Backup, progress: RestoreProgress) -> tuple[NodeConfig, ...]:
    """Return the VMs with the roles that were chosen for them, except where `.env` sets one."""
    roles = progress.roles or {member.name: Role.SERVER for member in backup.manifest.members if member.is_server}
    return tuple(
        node._replace(role=roles.get(node.vm_name, Role.AUTO)) if node.role is Role.AUTO else node
        for node in settings.nodes
    )


def _conclude(context: Context, env_message: str) -> Conclusion:
    """Fetch the kubeconfig, and return the final state and the next steps. `env_message` says what became of `.env`."""
    kubectl_command = kubeconfig.fetch_or_warn(context)
    k3s = K3sManager(context).observe()
    notes = [env_message]
    if context.result.exit_code:
        notes.append(run_hint("The cluster is restored. To finish the remaining work, run:", command()))
    return Conclusion(
        "Cluster restored",
        describe_cluster(k3s),
        list_final_states(context.config.nodes_in_run, k3s),
        notes=notes,
        next_commands=(kubectl_command,),
    )


def _list_created_vms(settings: Config, progress: RestoreProgress) -> list[str]:
    return [node.vm_name for node in settings.nodes_in_run if progress.has_done(RestoreStep.MAKING, node.vm_name)]


def _describe_lost_volumes(settings: Config, backup: Backup, progress: RestoreProgress) -> Iterator[Outcome]:
    for node in settings.nodes_in_run:
        for directory in progress.blocked_paths(node.vm_name):
            yield from Outcome.noted(
                node.label, messages.describe_blocked_volume(backup.manifest, node.vm_name, directory)
            )
    for problem in messages.describe_driver_volumes(backup.manifest, _list_created_vms(settings, progress)):
        yield from Outcome.noted("k3s", problem)


def _save_servers(context: Context, settings: Config) -> str:
    """Write the servers to `.env` if it lists none or has an outdated address. Return a message, if any."""
    cluster = ClusterStore(context.folder).load()
    configured = settings.k3s.existing_servers
    addresses = create_cluster.list_server_addresses(cluster) if cluster else context.config.k3s.existing_servers
    if configured and all(server in addresses for server in configured if is_address(server)):
        return ""
    return create_cluster.save_servers(settings, addresses, format_time(context.clock.now()))
