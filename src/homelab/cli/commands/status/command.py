"""`homelab status`: shows every node and its VM, and what a run would change. Read-only."""

import argparse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from homelab import context, main
from homelab.changes import setup_scripts
from homelab.cli import run_history
from homelab.cli.commands.status import latest_releases, old_disks
from homelab.cli.commands.status.latest_releases import LatestReleases
from homelab.cli.commands.status.old_disks import KeptDisk
from homelab.cli.common import App
from homelab.cli.options import CHECK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.context.lifecycle import locate_state_dir
from homelab.errors import ExitCode, HomelabError, Problem, join_hints, run_hint
from homelab.guest.address import find_known_address
from homelab.health_checker import vms_without_block
from homelab.health_checker.unfinished import note_unfinished
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster import roles
from homelab.k3s_manager.cluster.versions import find_available_upgrades
from homelab.main import Managers
from homelab.model import (
    DAY_S,
    GIB,
    MIB,
    TAG_AGENT,
    TAG_SERVER,
    Action,
    K3sFacts,
    K3sNode,
    NodeFacts,
    NodePlan,
    Outcome,
    Plan,
    Verdict,
    VmConfig,
    VmFacts,
    strip_name_prefix,
)
from homelab.model.change import Approval, Change
from homelab.model.plan import VmChange
from homelab.model.settings import Config, DroppedNode, Role, Via, is_address
from homelab.model.unfinished import BLOCKS_RUNS, UnfinishedWork
from homelab.operations import backup, backup_status
from homelab.operations.backup_status import VmBackupStatus
from homelab.report import Report, change_messages
from homelab.report.json_output import changes_to_json, problem_to_json, unfinished_to_json
from homelab.report.plan_messages import K3S_NOT_CONFIGURED, configure_cluster_cure
from homelab.report.text import count_of
from homelab.runtime.clock import Clock
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import destroyed
from homelab.state.vm_notes import format_time
from homelab.vm_manager.resumption import find_destroyed_problem
from homelab.vm_manager.virtual_ip import summary as virtual_ip_summary


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Show the state of each VM and its k3s node, and what a run would change."
    parser.epilog = CHECK_EXIT_CODES
    add_shared_options(parser, "--node", takes_names=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Show the status of the named nodes, or of all nodes."""
    with app.use_config(read_request(args)) as config:
        return _print_status(config, app.via, app.report, app.clock)


def _print_status(config: Config, via: Via, report: Report, clock: Clock) -> int:
    """Print the status. Return 0 if a run would have nothing to do and no problem to report, and 1 otherwise."""
    if destroyed.is_complete(locate_state_dir(config)):  # the API token may have been deleted too
        why = "`homelab destroy` has deleted the VMs of this setup"
        return report.refuse_to_start(
            [Problem("nothing to show", why, run_hint("To start over, run:", command("init")))]
        )
    wait_for_published = latest_releases.start_lookup(config, clock)
    with context.opened(config, via, report, clock, is_dry_run=True) as opened:
        k3s = K3sManager(opened)
        plan, addresses = observe(opened, k3s)
        virtual_ip = virtual_ip_summary.read_status(opened, k3s, plan)
        vms = [node.facts.vm for node in plan.nodes if node.facts.vm]
        with ThreadPool() as pool:
            disks = pool.map(lambda vm: old_disks.read_kept_disks(opened, vm), vms)
            kept_disks = dict(zip((vm.vmid for vm in vms), disks, strict=True))
        vm_backups = backup_status.read_statuses(opened, vms, with_jobs=True)
        cluster_backup = backup.read_cluster_backup_status(opened, k3s.cluster, plan.k3s)
        location_warnings = (
            backup.check_backup_location(opened, cluster_backup.folder, vms)
            if cluster_backup and cluster_backup.file
            else ()
        )
        plan = plan._replace(warnings=(*plan.warnings, *_warn_of_earlier_commands(opened), *location_warnings))
    rows = {node.config.number: build_node_row(node, plan.k3s, addresses[node.label]) for node in plan.nodes}
    rows = {number: row._replace(old_systems=kept_disks.get(row.vmid or 0, ())) for number, row in rows.items()}
    rows |= {node.number: build_dropped_row(node) for node in config.dropped if config.request.includes_vm(node.number)}
    script_warnings = dict.fromkeys(setup_scripts.list_unreadable(plan))
    plan = plan._replace(warnings=(*plan.warnings, *script_warnings, *_warn_of_unconfirmed(plan)))
    newer = find_updates(plan, wait_for_published())._replace(setup_scripts=setup_scripts.list_outdated(plan))
    sorted_rows = tuple(rows[number] for number in sorted(rows))
    status = StatusSnapshot(sorted_rows, plan.k3s, plan.warnings, clock.now(), newer, vm_backups, cluster_backup)
    status = status._replace(critical_nodes=roles.find_critical_hosts(plan.all_facts, plan.k3s))
    status = status._replace(virtual_ip=virtual_ip, pending=change_messages.list_pending(plan))
    status = status._replace(unfinished=report.result.unfinished)
    for warning in status.warnings:
        report.warn(warning)
    if report.is_json:
        report.say_json(to_json(status._replace(warnings=report.warnings)))
    elif not report.is_quiet or status.exit_code:
        print_table(status, report)
        for line in run_history.describe_last_scheduled_run(config.file, clock.now()):
            report.say(line)
    return status.exit_code


def _warn_of_earlier_commands(context: Context) -> list[str]:
    """Return a warning after a `destroy`. With --json, unfinished work is among the warnings too."""
    if unfinished := context.result.unfinished:
        return [work.warning for work in unfinished] if context.report.is_json else []
    problem = find_destroyed_problem(context)
    return [join_hints(f"runs are blocked: {problem.why}", problem.cure)] if problem else []


# --- observing --------------------------------------------------------------------------------------------------------


def observe(context: Context, k3s: K3sManager) -> tuple[Plan, dict[str, str]]:
    """Return the plan of a run and the address of each VM by label, which is empty if it is unknown."""
    managers = Managers.create(context, k3s)
    plan = main.make_plan(context, managers)
    plan = note_unfinished(context, managers.changes.check(managers.changes.find(plan)))
    plan = plan._replace(
        warnings=(*plan.warnings, *k3s.check_certificates(plan), *vms_without_block.list_warnings(context, plan))
    )
    with ThreadPool() as pool:
        addresses = pool.map(lambda node: _find_address(context.pve, node.facts, plan.k3s), plan.nodes)
        return plan, dict(zip((node.label for node in plan.nodes), addresses, strict=True))


def _warn_of_unconfirmed(plan: Plan) -> list[str]:
    """Return a warning for the changes that wait for the user's answer, since the exit code does not show them."""
    waiting = plan.select(lambda change: change.needs_approval and change.approval is not Approval.COUNTDOWN)
    return [outcome.what for outcome in change_messages.list_unapplied(waiting.changes)]


def _find_address(pve: Proxmox, node: NodeFacts, k3s: K3sFacts) -> str:
    """Return the VM's address from its k3s Node, its static configuration or the guest agent, in that order."""
    k3s_node = find_k3s_node(node, k3s)
    vm = node.vm
    known = next(filter(is_address, k3s_node.addresses), "") if k3s_node else ""
    if known or vm is None:
        return known
    return find_known_address(pve, vm.node, vm.vmid, vm.config, is_running=vm.is_running)


def find_k3s_node(node: NodeFacts, k3s: K3sFacts) -> K3sNode | None:
    """Return the VM's k3s Node, matched by system UUID, or by name if the VM could not be examined."""
    if node.vm:
        uuid = node.vm.config.uuid
        return next((k3s_node for k3s_node in k3s.nodes if uuid and k3s_node.system_uuid == uuid), None)
    return None if node.verdict is Verdict.ABSENT else k3s.node(node.config.vm_name)


# --- one node ---------------------------------------------------------------------------------------------------------


NOTHING_TO_DO = "nothing to do"
NOT_READY = "not Ready"
ACTION_DESCRIPTIONS = {
    Action.CREATE: "create the VM",
    Action.START: "start the VM",
    Action.REPLACE: "rebuild the VM",
    Action.FINISH: "finish the VM",
    Action.UNDO: "roll the VM back to its old OS",
}


class StatusRow(NamedTuple):
    """A node, its VM, and what a run would do.

    A field is None if the value does not exist or is unknown. Times are in Unix seconds.
    """

    node: str
    state: str
    next_run: str
    is_in_desired_state: bool
    problems: tuple[Problem, ...] = ()
    verdict: Verdict | None = None
    action: Action = Action.NOTHING
    vm: str | None = None
    vmid: int | None = None
    address: str | None = None
    cores: int | None = None
    memory_mib: int | None = None
    role: Role | None = None
    k3s_version: str | None = None
    is_ready: bool | None = None
    """Whether the VM's k3s Node is Ready."""
    not_ready_since: float | None = None
    image_published_at: float | None = None
    vm_created_at: float | None = None
    old_systems: tuple[KeptDisk, ...] = ()
    changes: tuple[Change, ...] = ()
    label: str = ""
    """See NodeConfig.label."""
    alternative: str = ""
    """See NodePlan.advice."""


def build_node_row(plan: NodePlan, k3s: K3sFacts, address: str) -> StatusRow:
    """Return the row of a node that was examined."""
    node = plan.facts
    vm = plan.facts.vm
    k3s_node = find_k3s_node(plan.facts, k3s)
    image = node.past.image if vm else None
    return StatusRow(
        node=node.config.home,
        label=node.label,
        state=describe_state(node, k3s_node, k3s),
        next_run=describe_next_run(plan, k3s),
        alternative=plan.advice,
        is_in_desired_state=_is_in_desired_state(plan, k3s),
        problems=plan.problems,
        verdict=node.verdict,
        action=plan.action,
        vm=(vm.config.name if vm else "") or node.config.vm_name,
        vmid=vm.vmid if vm else None,
        address=address or None,
        cores=_count_cores(vm.config) if vm else None,
        memory_mib=vm.config.memory_bytes // MIB if vm else None,
        role=roles.role_of(k3s_node) if k3s_node else _tagged_role(vm),
        k3s_version=k3s_node.version if k3s_node else None,
        is_ready=k3s_node.is_ready and not k3s_node.awaits_cni if k3s_node else None,
        not_ready_since=k3s_node.not_ready_since if k3s_node else None,
        image_published_at=image.published_at if image else None,
        vm_created_at=(vm.config.created_at or None) if vm else None,
        changes=plan.changes,
    )


def build_dropped_row(node: DroppedNode) -> StatusRow:
    """Return the row of a node that was not examined because its keys in `.env` are invalid."""
    return StatusRow(
        node.name,
        "skipped",
        _join_problems(node.name, node.problems),
        is_in_desired_state=False,
        problems=node.problems,
        vm=node.vm_name or None,
        label=node.label,
    )


def _count_cores(config: VmConfig) -> int | None:
    """Return cores times sockets. Proxmox defaults both to 1."""
    cores = config.values.get("cores", "1")
    sockets = config.values.get("sockets", "1")
    return int(cores) * int(sockets) if cores.isdecimal() and sockets.isdecimal() else None


def _tagged_role(vm: VmFacts | None) -> Role | None:
    if vm is None:
        return None
    if TAG_SERVER in vm.config.tags:
        return Role.SERVER
    return Role.AGENT if TAG_AGENT in vm.config.tags else None


def describe_state(node: NodeFacts, k3s_node: K3sNode | None, k3s: K3sFacts) -> str:
    """Return a short state, including the VM's Proxmox node and k3s name if they are not the expected ones."""
    if node.vm is None:
        state = {Verdict.ABSENT: "no VM", Verdict.UNREACHABLE: "unreachable"}.get(node.verdict, "unknown")
        return f"{state}, but Ready" if k3s_node and k3s_node.is_ready else state
    where = f" on {node.vm.node}" if node.vm.node != node.config.home else ""
    if not node.vm.is_running:
        return f"{node.vm.status.qmpstatus or node.vm.status.status}{where}"
    if node.is_hung:
        return f"hung{where}"
    if k3s_node is None:
        return f"running{where}{', not in k3s' if k3s.is_known else ''}"
    name = f" as {k3s_node.name}" if k3s_node.name != node.vm.config.name.lower() else ""
    cordoned = ", cordoned" if k3s_node.is_cordoned else ""
    ready = "waiting for a CNI" if k3s_node.awaits_cni else "Ready"
    return f"{ready if k3s_node.is_ready else NOT_READY}{name}{where}{cordoned}"


def _would_join(plan: NodePlan) -> bool:
    return plan.action is Action.KEEP and plan.facts.verdict is Verdict.JOINING


def _is_in_desired_state(plan: NodePlan, k3s: K3sFacts) -> bool:
    """Return True if a run would change nothing and report no problem, as for a VM that the user keeps stopped."""
    is_membership_unknown = k3s.problem is not None and plan.ends_running
    is_changed = plan.is_write or any(change.fails_status for change in plan.applicable_changes) or _would_join(plan)
    return not (is_changed or plan.problem or is_membership_unknown)


def describe_next_run(plan: NodePlan, k3s: K3sFacts) -> str:
    """Describe what a run would do with the node, or the problems that prevent it."""
    work = _describe_action(plan, k3s)
    if plan.applicable_changes:
        changes = change_messages.describe_with_impact(plan.applicable_changes)
        return f"{work}; a run would also {changes}" if work else f"a run would {changes}"
    is_intentional = plan.action is Action.NOTHING or plan.facts.is_down
    return work or (f"{NOTHING_TO_DO}: {plan.reason}" if is_intentional else NOTHING_TO_DO)


def _describe_action(plan: NodePlan, k3s: K3sFacts) -> str:
    if plan.action is Action.CREATE:
        return f"a run would {ACTION_DESCRIPTIONS[plan.action]}"
    if plan.is_write:
        note = f" ({plan.note})" if plan.note else ""
        return f"a run would {ACTION_DESCRIPTIONS[plan.action]}: {plan.reason}{note}"
    if plan.problem:
        return _join_problems(plan.label, plan.problems)
    if plan.facts.is_hung:
        return f"the VM is {plan.facts.reason}"
    if k3s.problem and plan.ends_running:
        return f"{NOTHING_TO_DO} until k3s is reachable"
    if _would_join(plan):
        work = "start k3s in the VM if it is stopped" if k3s.has_lost(plan.facts.found) else "join the VM to k3s"
        return f"a run would {work}: {plan.reason}"
    return ""


def _join_problems(node: str, problems: Sequence[Problem]) -> str:
    return "; ".join(strip_name_prefix(str(problem), node) for problem in problems)


# --- what is newer ----------------------------------------------------------------------------------------------------


class AvailableUpdates(NamedTuple):
    """The available updates. They do not affect the exit code."""

    k3s: Mapping[str, str] = {}
    """Maps each newer k3s release to the arguments of the homelab command that installs it."""
    images: Mapping[str, int] = {}
    """Maps a VM name to the number of days by which its image is older than the latest one."""
    setup_scripts: Sequence[VmChange] = ()
    """Only the JSON has these, for programs that are older than its list of changes."""


def find_updates(plan: Plan, published: LatestReleases) -> AvailableUpdates:
    """Return the published k3s releases and images that are newer than those in use."""
    k3s: Mapping[str, str] = {}
    servers = [node.version for node in plan.k3s.nodes if node.is_server]
    if servers and published.releases:
        with suppress(HomelabError):  # not a k3s version string
            k3s = find_available_upgrades([node.version for node in plan.k3s.nodes], servers, published.releases)
    images = {}
    for node in plan.nodes:
        current_image = node.facts.past.image if node.facts.vm else None
        if current_image and current_image.published_at and published.image and published.image.published_at:
            days = round((published.image.published_at - current_image.published_at) / DAY_S)
            if days > 0 and not published.image.sha256.startswith(current_image.sha256):
                images[node.config.vm_name] = days
    return AvailableUpdates(k3s, images)


def describe_updates(newer: AvailableUpdates) -> list[str]:
    """Describe newer k3s releases and newer images, each with the command that applies it."""
    hints = []
    if newer.k3s:
        release, *later = newer.k3s
        also = f" (and after that {', '.join(later)})" if later else ""
        hints.append(run_hint(f"k3s {release} is available{also}. To upgrade, run:", command(newer.k3s[release])))
    if newer.images:
        age = f"{'up to ' if len(newer.images) > 1 else ''}{count_of(max(newer.images.values()), 'day')} newer"
        text = f"A newer Ubuntu image is available for {', '.join(newer.images)} ({age}). To install it, run:"
        hints.append(run_hint(text, command("renew")))
    return hints


# --- all nodes --------------------------------------------------------------------------------------------------------


class StatusSnapshot(NamedTuple):
    """The state of all nodes at the time `now`, in Unix seconds."""

    rows: tuple[StatusRow, ...]
    k3s: K3sFacts
    warnings: tuple[str, ...]
    now: float
    newer: AvailableUpdates = AvailableUpdates()
    backups: Sequence[VmBackupStatus] = ()
    cluster_backup: backup.ClusterBackupStatus | None = None
    critical_nodes: tuple[str, ...] = ()
    """The Proxmox nodes whose failure alone would stop the k3s cluster."""
    virtual_ip: virtual_ip_summary.VirtualIpStatus | None = None
    pending: Sequence[Outcome] = ()
    """The changes that a run would not apply."""
    unfinished: Sequence[UnfinishedWork] = ()

    @property
    def exit_code(self) -> ExitCode:
        is_in_desired_state = all(row.is_in_desired_state for row in self.rows) and self.k3s.problem is None
        is_in_desired_state &= self.virtual_ip is None or self.virtual_ip.is_in_desired_state
        return ExitCode.OK if is_in_desired_state and not self.unfinished else ExitCode.FAILED


def to_json(status: StatusSnapshot) -> dict[str, object]:
    """Return the same data as the table, with exact times and sizes."""
    problem = status.k3s.problem
    backups = backup_status.to_json(status.backups)
    return {
        "exit_code": int(status.exit_code),
        "time": format_time(status.now),
        "nodes": [{**_row_as_json(row), "backup": backups.get(row.vmid or 0)} for row in status.rows],
        "k3s": {"is_wanted": status.k3s.is_wanted, "problem": problem_to_json(problem) if problem else None},
        "backup": status.cluster_backup.as_json() if status.cluster_backup else None,
        "warnings": list(status.warnings),
        "unfinished": unfinished_to_json(status.unfinished),
        "virtual_ip": status.virtual_ip.as_json() if status.virtual_ip else None,
        "critical_nodes": list(status.critical_nodes),
        "newer": {
            "k3s": [
                {"release": release, "command": command(arguments)} for release, arguments in status.newer.k3s.items()
            ],
            "images": [{"vm": vm, "days_older": days} for vm, days in status.newer.images.items()],
            "setup_scripts": [
                {"vm": vm.config.vm_name, "has_run": change.old != ""} for vm, change in status.newer.setup_scripts
            ],
        },
    }


def _row_as_json(row: StatusRow) -> dict[str, object]:
    return {
        "node": row.node,
        "state": row.state,
        "next_run": row.next_run,
        "is_as_wanted": row.is_in_desired_state,
        "problems": [problem_to_json(problem) for problem in row.problems],
        "verdict": row.verdict.value if row.verdict else None,
        "action": row.action.value,
        "vm": row.vm,
        "vmid": row.vmid,
        "address": row.address,
        "cores": row.cores,
        "memory_mib": row.memory_mib,
        "role": row.role.value if row.role else None,
        "k3s_version": row.k3s_version,
        "is_ready": row.is_ready,
        "not_ready_since": _format_optional_time(row.not_ready_since),
        "image_published_at": _format_optional_time(row.image_published_at),
        "vm_created_at": _format_optional_time(row.vm_created_at),
        "old_systems": [_disk_as_json(disk) for disk in row.old_systems],
        "changes": changes_to_json(row.changes),
    }


def _disk_as_json(disk: KeptDisk) -> dict[str, object]:
    return {
        "node": disk.node,
        "drive": disk.drive,
        "volume": disk.volume,
        "size": disk.size,
        "replaced_at": format_time(disk.replaced_at),
        "is_next": disk.is_next,
        "digest": disk.digest,
        "is_redundant": disk.is_redundant,
    }


def _format_optional_time(at: float | None) -> str | None:
    return None if at is None else format_time(at)


# --- the table --------------------------------------------------------------------------------------------------------


HEADER = ("NODE", "VM", "ADDRESS", "CPU", "MEMORY", "K3S", "OS AGE", "STATE")
OPTIONAL_COLUMNS = ("OS AGE", "CPU", "MEMORY")
"""The columns that are dropped, in this order, if the terminal is too narrow."""


def print_table(status: StatusSnapshot, report: Report) -> None:
    """Print the table of nodes, and below it what a run would do."""
    table = [HEADER, *(format_cells(row, status.k3s, status.now) for row in status.rows)]
    for dispensable in OPTIONAL_COLUMNS:
        if sum(_column_widths(table)) + 2 * len(table[0]) - 2 > report.columns:
            column = table[0].index(dispensable)
            table = [(*line[:column], *line[column + 1 :]) for line in table]
    widths = _column_widths(table)
    styles = ["bold", *map(_row_style, status.rows)]
    for line, style in zip(table, styles, strict=True):
        *leading_cells, state = (f"{text:<{width}}  " for text, width in zip(line, widths, strict=True))
        report.say_row(*((text, "bold" if line is table[0] else "") for text in leading_cells), (state.rstrip(), style))
    report.say("")
    for work in status.unfinished:
        _print_with_cures(report, "Unfinished: ", work.what, [work.cure])
    if any(work.kind in BLOCKS_RUNS for work in status.unfinished):
        return  # all other advice would be refused
    for nodes, text, cures in list_next_steps(status):
        if not (status.unfinished and text == NOTHING_TO_DO):
            _print_with_cures(report, f"{', '.join(nodes)}: ", text, cures)
    for outcome in status.pending:
        _print_with_cures(report, "", str(outcome), [outcome.cure])
    for row in status.rows:
        for text, cure in old_disks.describe(row.old_systems, row.vm or "", status.now):
            _print_with_cures(report, "", text, [cure])
    if status.critical_nodes:
        report.say(f"The k3s cluster stops if Proxmox node {' or '.join(status.critical_nodes)} fails.")
    for text, cure in status.virtual_ip.lines() if status.virtual_ip else ():
        _print_with_cures(report, "Virtual IP: ", text, [cure] if cure else [])
    if status.cluster_backup:
        text, backup_command = status.cluster_backup.finding(status.now)
        cure = run_hint("To create one, run:", backup_command) if backup_command else ""
        _print_with_cures(report, "Cluster backup: ", text, [cure])
    suggests_job = status.cluster_backup is None
    if status.backups:
        text, cure = backup_status.describe(status.backups, status.now, suggests_job=suggests_job)
        _print_with_cures(report, "VM backups: ", text, [cure])
    for hint in () if status.unfinished else describe_updates(status.newer):
        report.say_cure(hint, indent="")


def _print_with_cures(report: Report, label: str, text: str, cures: Sequence[str]) -> None:
    """Print the text with wrapping, and the cures below it."""
    report.say_row((f"{label}{text}", ""))
    for cure in cures:
        report.say_cure(cure)


def _column_widths(table: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(len, column)) for column in zip(*table, strict=True)]


def format_cells(row: StatusRow, k3s: K3sFacts, now: float) -> tuple[str, ...]:
    """Return the cells of a row, with `-` for a value that does not exist and `?` for an unknown one."""
    no_vm = "-" if row.verdict is Verdict.ABSENT else "?"
    is_not_member = not k3s.is_wanted or (k3s.is_known and row.vmid is not None)
    no_k3s = "-" if is_not_member else no_vm
    return (
        row.node,
        row.vm or no_vm,
        row.address or no_vm,
        f"{row.cores or no_vm:>{len('CPU')}}",
        f"{_format_gib(row.memory_mib) or no_vm:>{len('memory')}}",
        " ".join(filter(None, (row.role and row.role.value, row.k3s_version))) or no_k3s,
        format_image_age(row, now) or no_vm,
        row.state
        if row.not_ready_since is None
        else _with_not_ready(row.state, format_rough_duration(now - row.not_ready_since)),
    )


def _format_gib(memory_mib: int | None) -> str:
    return f"{round(memory_mib * MIB / GIB, 1):g} GiB" if memory_mib else ""


def _with_not_ready(state: str, elapsed: str) -> str:
    """Append how long the Node has not been Ready, as in `not Ready 5m` or `stopped, not Ready 2d`."""
    return f"{state} {elapsed}" if state.startswith(NOT_READY) else f"{state}, {NOT_READY} {elapsed}"


def format_image_age(row: StatusRow, now: float) -> str:
    """Return the age of the VM's image.

    If the VM's notes do not record it, return `>` and the age of the VM. Return an empty string if both are unknown.
    """
    if row.image_published_at is not None:
        return format_rough_duration(now - row.image_published_at)
    return f">{format_rough_duration(now - row.vm_created_at)}" if row.vm_created_at is not None else ""


def _row_style(row: StatusRow) -> str:
    if row.is_in_desired_state:
        return "green"
    return "bold red" if row.problems else "yellow"


def list_next_steps(status: StatusSnapshot) -> list[tuple[list[str], str, tuple[str, ...]]]:
    """Return (nodes, what a run would do, cures) tuples. Nodes with the same text and cures are merged."""
    nodes_by_step: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for row in status.rows:
        notes = change_messages.list_notes(change for change in row.changes if change.is_applicable)
        commands = (change.cure for change in row.changes if change.approval is Approval.INTERACTIVE)
        hints = (*(problem.cure for problem in row.problems), row.alternative, *notes, *commands)
        cures = tuple(dict.fromkeys(filter(None, hints)))
        nodes_by_step.setdefault((row.next_run, cures), []).append(row.label or row.node)
    steps = [(nodes, text, cures) for (text, cures), nodes in nodes_by_step.items()]
    if problem := status.k3s.problem:
        steps.append((["k3s"], str(problem), (problem.cure,)))
    elif not status.k3s.is_wanted:
        steps.append((["k3s"], K3S_NOT_CONFIGURED, (configure_cluster_cure(status.k3s),)))
    return steps
