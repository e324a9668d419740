"""`homelab destroy`: deletes everything that homelab created, and nothing that a user added."""

import argparse
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from homelab import config, context
from homelab.cli.commands.destroy import api_token, local_files, messages, storage_files
from homelab.cli.commands.destroy.inventory import (
    DestroyInventory,
    load_known_cluster,
    take_inventory,
    with_known_servers,
)
from homelab.cli.commands.destroy.local_files import Schedule
from homelab.cli.commands.destroy.plan import changes_to_unmark
from homelab.cli.commands.schedule import command as schedule_command
from homelab.cli.common import App
from homelab.cli.options import CommandParser, add_connection_options
from homelab.clients.kubeconfig import KUBECTL_FILE
from homelab.config.writer import is_in_environment
from homelab.context import Context
from homelab.context.extra_hosts import connect_extra_hosts
from homelab.context.lifecycle import cache_root
from homelab.context.prompts import NO_TERMINAL, TypedName
from homelab.errors import CannotBegin, ExitCode, HomelabError, Interrupted, Problem, Refused, join_hints, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.rolling import RollingStep, run_rolling
from homelab.model import VmFacts
from homelab.model.settings import ApiToken, Via
from homelab.operations import kubeconfig, runner
from homelab.operations.create_cluster import SERVERS_KEY
from homelab.operations.runner import Procedure
from homelab.runtime.clock import handle_termination_signals
from homelab.runtime.invocation import command
from homelab.state import destroyed
from homelab.state.destroy_progress import (
    DestroyRecord,
    find_unfinished_destroy,
    format_env_path,
    record_destroy_end,
    record_destroy_start,
)
from homelab.state.trust_store import ClusterStore
from homelab.state.vm_notes import format_time
from homelab.vm_manager import recovery
from homelab.vm_manager.decommission import DeletionImpact, decommission_vm, read_deletion_impact
from homelab.vm_manager.delete import advise_on_leftover_disks, find_disk_users, find_remaining_disks, refuse_if_guarded

UNAUTHORIZED = 401
"""The HTTP status with which Proxmox rejects an unknown token."""


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Delete everything that homelab created for this .env: its VMs with their disks, the images, the API token "
        "created by `init`, and its directories on this machine. Disks that you added are kept, as is whatever "
        "another cluster uses. If it is interrupted, run it again to resume."
    )
    parser.epilog = (
        "exit codes: 0 everything deleted, 1 nothing deleted, 2 invalid settings or usage, 3 partly deleted, "
        "4 another run is in progress, 130 interrupted"
    )
    parser.add_argument("--dry-run", action="store_true", help="show what would be deleted without changing anything")
    parser.add_argument(
        "--yes", metavar="NAME", help="skip the confirmation; NAME must be the first Proxmox node in .env"
    )
    parser.add_argument("--keep-rest", action="store_true", help="cancel an interrupted destroy and keep what is left")
    add_connection_options(parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Show what is deleted and what is kept, ask for confirmation, and delete."""

    def destroy_via(via: Via) -> int:
        settings = config.load(args.env, via)
        with context.opened(settings, via, app.report, app.clock, is_dry_run=args.dry_run) as opened:
            if args.keep_rest:
                return keep_rest(opened)
            schedule = Schedule(
                exists=lambda: schedule_command.is_scheduled(settings.file),
                remove=lambda: schedule_command.remove(settings.file, app.report) == ExitCode.OK,
            )
            return destroy(opened, schedule, confirmed_node=args.yes)

    with handle_termination_signals():
        try:
            return destroy_via(app.via)
        except Refused as refused:
            is_unknown = refused.status == UNAUTHORIZED and app.via is Via.AUTO
            if not (is_unknown and api_token.is_created_by_init(config.load(args.env, app.via))):
                raise
        app.report.note(
            "The API token created by `init` no longer exists, probably because of an earlier `destroy`. "
            "Using SSH instead."
        )
        return destroy_via(Via.SSH)


def destroy(context: Context, schedule: Schedule, *, confirmed_node: str | None) -> int:
    """Show what is deleted and kept, confirm, delete, and return the exit code. `confirmed_node` is that of --yes."""
    report = context.report
    k3s = K3sManager(with_known_servers(context))
    _refuse_other_destroy(context)
    if not context.is_dry_run:
        recovery.finish_earlier_writes(context)
    with report.at_work(text="finding what homelab has created"):
        inventory = take_inventory(context, k3s)
        connected = connect_extra_hosts(context, [vm.node for vm in inventory.covered])
        if connected is not context:
            context = connected
            k3s = K3sManager(with_known_servers(context))
            inventory = take_inventory(context, k3s)
        token = None if inventory.is_shared else api_token.find_token_to_delete(context)
    if inventory.is_empty and token is None:
        return finish_without_deleting(context, inventory, schedule)
    for line in (
        *messages.describe_inventory(inventory),
        *describe_tokens_and_local_files(context, inventory, token, schedule),
    ):
        report.say(line)
    for problem in inventory.unread:
        report.problem(problem, "warning")
    for line in messages.warn_of_vms_without_block(inventory.going):
        report.say(line)
    if context.is_dry_run:
        return ExitCode.OK
    if not inventory.going and (inventory.staying or (inventory.unread and not inventory.files)):
        report.say("Nothing can be deleted at the moment.")
        return ExitCode.FAILED
    deletion = Deletion(context, k3s, inventory, schedule)
    procedure = Procedure(
        deletion.delete_all,
        confirmation=_choose_confirmation(context.config.nodes[0].name, confirmed_node),
        prepare=deletion.check_unchanged if confirmed_node is None else None,
    )
    if not runner.carry_out(context, procedure):
        report.say("Nothing was deleted.")
        return ExitCode.FAILED
    return _conclude(context, deletion, token)


def _conclude(context: Context, deletion: "Deletion", token: ApiToken | None) -> int:
    """Clean up after a complete deletion, or say how to resume it. Return the exit code."""
    report = context.report
    resume_hint = run_hint("To resume, run:", command("destroy"))
    if context.journal.interruption.is_requested:
        report.say(resume_hint)
        return ExitCode.INTERRUPTED
    if not deletion.is_complete:
        report.say(f"Not everything was deleted. The API token and {context.folder} are kept until the rest is gone.")
        report.say(resume_hint)
        return ExitCode.PARTLY if deletion.deleted_count else ExitCode.FAILED
    return finish(context, deletion.inventory, token, are_disks_gone=not deletion.disk_problems)


def _refuse_other_destroy(context: Context) -> None:
    """Raise HomelabError if the `destroy` of a `.env` with other VMs is unfinished."""
    record = find_unfinished_destroy(context.journal)
    if record is None or record.concerns(context.config):
        return
    resume_hint = "To resume it, use a .env file that names those VMs."
    if record.env_file != format_env_path(context.config) and Path(record.env_file).is_file():
        resume_hint = run_hint("To resume it, run:", command(f"--env {shlex.quote(record.env_file)} destroy"))
    raise HomelabError(
        "nothing was deleted",
        f"a `destroy` of other VMs is not finished ({', '.join(sorted(record.names or ()))})",
        join_hints(resume_hint, run_hint("To keep what is left of them, run:", command("destroy --keep-rest"))),
    )


def finish_without_deleting(context: Context, inventory: DestroyInventory, schedule: Schedule) -> int:
    """Clean up this machine when Proxmox has nothing of this setup, unless another setup may use it."""
    report = context.report
    if inventory.is_shared:
        report.say("There is nothing to delete in Proxmox.")
        for line in messages.describe_excluded(inventory):
            report.say(line)
        if context.is_dry_run or not find_unfinished_destroy(context.journal):
            return ExitCode.OK
        stop_runs(context, inventory, schedule)
        return finish(context, inventory, None, are_disks_gone=True)
    report.say("Nothing that homelab created is left in Proxmox.")
    for line in (*api_token.describe_other_tokens(context), *local_files.describe_kept_backups(context.config)):
        report.say(line)
    if context.is_dry_run:
        return ExitCode.OK
    stop_runs(context, inventory, schedule)
    _remove_cluster_settings(context, inventory)
    if local_files.has_snapshots(context.folder):
        _end_records(context)
        report.say(f"KEEP: {context.folder}, which contains etcd snapshots")
        report.say_cure(run_hint("To delete it, run:", f"rm -r {shlex.quote(str(context.folder))}"))
    else:
        _delete_local_state(context)
    return ExitCode.OK


def keep_rest(context: Context) -> int:
    """Cancel an interrupted `destroy`, so that runs manage what is left.

    Raise HomelabError if new VMs could not join the remaining cluster.
    """
    record = find_unfinished_destroy(context.journal)
    if record is None:
        context.report.say("There is no interrupted `destroy` to cancel.")
        return ExitCode.OK
    if record.concerns(context.config) and (problem := K3sManager(with_known_servers(context)).observe().problem):
        cure = problem.cure
        if record.ending_uuids:
            cure = join_hints(
                cure,
                run_hint(
                    "Only if k3s has permanently lost its quorum, run these commands on one remaining server "
                    "and try again:",
                    *CLUSTER_RESET_COMMANDS,
                ),
                run_hint("If no server is left, finish the deletion:", command("destroy")),
            )
        raise HomelabError("new VMs would be unable to join the remaining cluster", problem.why, cure)
    if context.is_dry_run:
        context.report.say("The interrupted `destroy` would be cancelled, and everything that is left would be kept.")
        return ExitCode.OK
    destroyed.remove_marker(context.folder)
    record_destroy_end(context.journal)
    context.report.say("The interrupted `destroy` is cancelled, and everything that is left is kept.")
    context.report.say(run_hint("To create the missing VMs again, run:", command()))
    context.report.say(run_hint("To turn scheduled runs back on, run:", command("schedule")))
    return ExitCode.OK


CLUSTER_RESET_COMMANDS = (
    "sudo systemctl stop k3s",
    "sudo sed -i '/^server:/d' /etc/rancher/k3s/config.yaml",
    "sudo k3s server --cluster-reset",
    "sudo systemctl start k3s",
)
"""The commands that let a k3s server continue alone after the other servers, and so etcd's quorum, are lost."""


def _choose_confirmation(expected: str, confirmed_node: str | None) -> TypedName | None:
    """Return the request to type the node's name, unless --yes has it. Raise CannotBegin if --yes has another."""
    if confirmed_node == expected:
        return None
    if confirmed_node is not None:
        why = f"the first node in .env is {expected}, not {confirmed_node}"
        cure = f"Check that this is the right .env file. If it is, use --yes {expected}."
        raise CannotBegin("nothing was deleted", why, cure)
    cure = run_hint("To delete without confirmation, run:", command(f"destroy --yes {expected}"))
    refusal = CannotBegin("nothing was deleted", NO_TERMINAL, cure)
    return TypedName(f"This cannot be undone. To confirm, type {expected}", expected, refusal)


@dataclass(slots=True)
class Deletion:
    """The deletion of an inventory's VMs and files, and how far it got."""

    context: Context
    k3s: K3sManager
    inventory: DestroyInventory
    schedule: Schedule
    deleted_count: int = 0
    is_complete: bool = False
    disk_problems: list[Problem] = field(default_factory=list)

    def check_unchanged(self) -> None:
        """Take the inventory again after a prompt. Raise HomelabError if it differs from the one that was shown."""
        shown = self.inventory
        self.inventory = take_inventory(self.context, self.k3s)._replace(has_pool=shown.has_pool)  # now our own lock
        if list(messages.describe_inventory(self.inventory)) != list(messages.describe_inventory(shown)):
            why = "the list of things to delete has changed since it was shown"
            raise HomelabError("nothing was deleted", why, "Run the command again to see the current list.")

    def delete_all(self) -> None:
        """Delete the VMs and files one at a time, continuing after failures."""
        context = self.context
        inventory = self.inventory
        stop_runs(context, inventory, self.schedule)
        record_destroy_start(context.journal, _build_record(context, inventory))
        steps = [
            (managed.vm.node, partial(_delete_vm, context, self.k3s, managed.vm, inventory, self.disk_problems))
            for managed in inventory.going
        ]
        steps += [(file.node, partial(storage_files.delete_file, context, file)) for file in inventory.files]
        self.deleted_count = _run_steps(context, steps)
        for problem in self.disk_problems:
            context.report.problem(problem)
        if self.deleted_count < len(steps):
            return
        if inventory.is_complete:  # until then, a user's VM may still be a Node of homelab's cluster
            unmark_steps = [(vm.node, partial(_remove_marks, context, vm)) for vm in inventory.marked]
            self.is_complete = _run_steps(context, unmark_steps) == len(unmark_steps)
        elif not inventory.member_removal.is_whole_cluster:
            record_destroy_end(context.journal)  # the remaining cluster keeps running


def stop_runs(context: Context, inventory: DestroyInventory, schedule: Schedule) -> None:
    """Remove the schedule, and write the marker that stops manual runs and schedules that homelab cannot see."""
    if not inventory.ends_env:
        destroyed.remove_marker(context.folder)
        return
    local_files.remove_schedule(schedule)
    only_names = [node.vm_name for node in context.config.nodes] if inventory.is_shared else []
    destroyed.write_marker(context.folder, only_names)


def _build_record(context: Context, inventory: DestroyInventory) -> DestroyRecord:
    covered = inventory.covered
    ending = inventory.going if inventory.member_removal.is_whole_cluster else ()
    names = frozenset(node.vm_name for node in context.config.nodes_in_run)
    seen_names = {vm.config.name.lower() for vm in (*covered, *(excluded.vm for excluded in inventory.excluded))}
    return DestroyRecord(
        ending_uuids=frozenset(managed.vm.config.uuid for managed in ending),
        uuids=frozenset(vm.config.uuid for vm in covered),
        unseen_names=names - seen_names if inventory.unread else frozenset(),
        names=names,
        env_file=format_env_path(context.config),
    )


def _run_steps(context: Context, steps: Sequence[tuple[str, Callable[[], None]]]) -> int:
    """Run the (node, step) pairs until the user interrupts, and return how many succeeded."""
    report = context.report
    succeeded = []

    def run_step(node: str, step: Callable[[], None]) -> bool:
        with report.at_work(node):
            try:
                step()
                succeeded.append(step)
            except Interrupted:
                return False
            except HomelabError as error:
                report.problem(error.problem)
        return True

    turns = [RollingStep(node, partial(run_step, node, step)) for node, step in steps]
    run_rolling(context, turns)
    return len(succeeded)


def _delete_vm(
    context: Context, k3s: K3sManager, vm: VmFacts, inventory: DestroyInventory, disk_problems: list[Problem]
) -> None:
    """Delete a VM as `delete-vm` does, but keep user-added disks, and do not leave a cluster that is ending.

    If Proxmox could not remove a disk, add that to `disk_problems`.
    """

    def check_guards() -> DeletionImpact | None:
        if inventory.member_removal.is_whole_cluster or not inventory.k3s.is_known:
            return None
        membership = read_deletion_impact(
            context, k3s, vm, [*(managed.vm for managed in inventory.own), *inventory.others]
        )
        refuse_if_guarded(vm, membership.guards)
        return membership

    remainder = decommission_vm(context, vm, check_guards(), check_guards, keeps_added_disks=True)
    if problem := find_remaining_disks(context.pve, vm):
        disk_problems.append(problem)
    if remainder is None:
        context.report.say(f"Deleted {messages.format_vm_title(vm)}.")
        return
    disks = ", ".join(drive.volume for drive in remainder.unused_drives)
    users = find_disk_users(context.pve, remainder, vm.vmid)
    for line in (
        f"Deleted {messages.format_vm_title(vm)}, except for {disks}, now kept in VM {remainder.name}.",
        *advise_on_leftover_disks(vm, remainder, users),
    ):
        context.report.say(line)


def _remove_marks(context: Context, vm: VmFacts) -> None:
    """Remove homelab's tags and notes from a VM that a user created."""
    context.pve.set_vm(vm.node, vm.vmid, changes_to_unmark(vm.config), digest=vm.config.digest)


# --- final cleanup ----------------------------------------------------------------------------------------------------


def finish(context: Context, inventory: DestroyInventory, token: ApiToken | None, *, are_disks_gone: bool) -> int:
    """Release the cluster lock and clean up this machine. Delete the API token last, because the rest needs it."""
    report = context.report
    exception = "" if are_disks_gone else ", except for the disks listed above"
    exit_code = ExitCode.OK if are_disks_gone else ExitCode.PARTLY
    _remove_cluster_settings(context, inventory)
    if inventory.is_shared:
        _end_records(context)
        report.say(f"Everything that is not marked KEEP has been deleted{exception}.")
        if inventory.ends_env:
            report.say(run_hint("homelab will not create these VMs again. To start over, run:", command("init")))
        return exit_code
    _delete_local_state(context)
    if token:
        api_token.delete(context, token)
        report.say(f"Deleted the API token {token.user}!{token.token_id}.")
    report.say(f"Everything that homelab created has been deleted{exception}.")
    for line in local_files.describe_kept_files(
        context.config, is_cluster_gone=inventory.member_removal.is_whole_cluster
    ):
        report.say(line)
    with_token = " with a new API token" if token else ""
    report.say(run_hint(f"homelab will not create VMs from now on. To start over{with_token}, run:", command("init")))
    return exit_code


def _remove_cluster_settings(context: Context, inventory: DestroyInventory) -> None:
    """If the k3s cluster has ended, clear its servers in `.env` and delete the kubeconfig that homelab wrote."""
    if not (inventory.member_removal.is_whole_cluster and inventory.ends_env):
        return
    report = context.report
    env_file = context.config.file
    if context.config.k3s.existing_servers and env_file and not is_in_environment(SERVERS_KEY):
        try:
            backup = local_files.clear_servers(env_file, format_time(context.clock.now()))
            report.say(f"Cleared {SERVERS_KEY} in {env_file} (backup: {backup.name}).")
        except HomelabError as error:
            report.problem(error.problem, "warning")
    if kubeconfig.locate_default_file(context.config).remove():
        report.say(f"Deleted {KUBECTL_FILE}, which homelab had written.")


def _end_records(context: Context) -> None:
    """End this `destroy` in a state directory that is kept, and forget the remembered cluster if it was deleted."""
    record = find_unfinished_destroy(context.journal)
    known = load_known_cluster(context)
    if record and known and any(server.uuid in record.ending_uuids for server in known.servers):
        context.journal.end_cluster_operations()
        ClusterStore(context.folder).forget()
    record_destroy_end(context.journal)


def _delete_local_state(context: Context) -> None:
    """Release the cluster lock, and delete the cache and all state except the marker of this `destroy`."""
    context.marker.release()
    local_files.remove_directory(cache_root())
    local_files.remove_directory(context.folder, except_names=destroyed.KEPT_FILES)


def describe_tokens_and_local_files(
    context: Context, inventory: DestroyInventory, token: ApiToken | None, schedule: Schedule
) -> Iterator[str]:
    """Yield the summary lines for the API tokens and the files on this machine."""
    configured = context.config.api.token
    if token:
        yield f"API token {token.user}!{token.token_id}, created by `init`"
    if not inventory.is_shared:
        if configured and not api_token.is_created_by_init(context.config):
            yield f"KEEP: API token {configured.user}!{configured.token_id}, which `init` did not create"
        yield from api_token.describe_other_tokens(context)
        snapshot_note = " (including its etcd snapshots)" if local_files.has_snapshots(context.folder) else ""
        yield f"On this machine: {context.folder}{snapshot_note}, {cache_root()}"
    if inventory.ends_env:
        if schedule.exists():
            yield "On this machine: the schedule for automatic runs"
        if inventory.member_removal.is_whole_cluster and kubeconfig.locate_default_file(context.config).is_ours():
            yield f"On this machine: {KUBECTL_FILE}, which homelab wrote"
    yield from local_files.describe_kept_backups(context.config)
