"""`python -m homelab.main status`: shows every node and its VM, and what a run would change. Read-only."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from homelab import context, main
from homelab.cli import backup_status
from homelab.cli.backup_status import Saved
from homelab.cli.commands import backup, create_cluster
from homelab.cli.commands.status import latest_releases, outdated_scripts
from homelab.cli.commands.status.latest_releases import Published
from homelab.cli.commands.status.outdated_scripts import OutdatedScript
from homelab.cli.common import App
from homelab.cli.options import CHECK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import ExitCode, HomelabError, Problem
from homelab.guest.address import known_address
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster import roles
from homelab.k3s_manager.cluster.versions import offers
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
    Plan,
    Verdict,
    VmConfig,
    VmFacts,
    without_name,
)
from homelab.model.settings import Config, DroppedNode, Role, Via, is_address
from homelab.report import Report
from homelab.report.plan_messages import NOT_WANTED, way_to_cluster
from homelab.report.report import problem_to_json
from homelab.runtime.clock import Clock, duration
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import Workers
from homelab.state import vm_notes
from homelab.state.vm_notes import disk_title, stamp
from homelab.vm_manager import disk_retention
from homelab.vm_manager.recovery import refusal_of_runs


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Show every node with its VM, its k3s and what a run would do, on one screen."
    parser.epilog = CHECK_EXIT_CODES
    add_shared_options(parser, "--node", takes_names=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Show the status of the named nodes, or of all nodes."""
    with app.use_config(read_request(args)) as config:
        return _print_status(config, app.via, app.report, app.clock)


def _print_status(config: Config, via: Via, report: Report, clock: Clock) -> int:
    """Print the status. Exit code: 0 if a run would have nothing to do and no problem to report, else 1."""
    answer = latest_releases.ask(config, clock)
    with context.opened(config, via, report, clock, is_dry_run=True) as opened:
        k3s = K3sManager(opened)
        plan, addresses = observe(opened, k3s)
        vms = [node.facts.vm for node in plan.nodes if node.facts.vm]
        saved = backup_status.read(opened, vms, with_jobs=True)
        last = backup.last_of(opened, k3s.cluster, plan.k3s)
        at_risk = backup.warnings_of_place(opened, last.folder, vms) if last and last.file else ()
        begun = (f"{problem}; to go on: {problem.cure}" for problem in create_cluster.unfinished(opened))
        plan = plan._replace(warnings=(*plan.warnings, *begun, *at_risk))
        if refusal := refusal_of_runs(opened):
            plan = plan._replace(warnings=(*plan.warnings, f"runs do nothing now: {refusal.why}; {refusal.cure}"))
    rows = {node.config.number: node_row(node, plan.k3s, addresses[node.name]) for node in plan.nodes}
    rows |= {node.number: dropped_row(node) for node in config.dropped if config.request.is_worked_on(node.number)}
    outdated, script_warnings = outdated_scripts.find(node.facts for node in plan.nodes)
    plan = plan._replace(warnings=(*plan.warnings, *script_warnings))
    newer = newer_than(plan, answer())._replace(setup_scripts=outdated)
    in_order = tuple(rows[number] for number in sorted(rows))
    status = Status(in_order, plan.k3s, plan.warnings, clock.now(), newer, saved, last)
    for warning in status.warnings:
        report.warn(warning)
    if report.is_json:
        report.say_json(as_json(status))
    elif not report.is_quiet or status.exit_code:
        show(status, report)
    return status.exit_code


# --- observing --------------------------------------------------------------------------------------------------------


def observe(context: Context, k3s: K3sManager) -> tuple[Plan, dict[str, str]]:
    """The plan of a run, and the address of each node's VM, empty if it is not known."""
    plan = main.make_plan(context, Managers.create(context, k3s))
    plan = disk_retention.with_expired(context, plan)
    with Workers() as pool:
        addresses = pool.map(lambda node: _address(context.pve, node.facts, plan.k3s), plan.nodes)
        return plan, dict(zip((node.name for node in plan.nodes), addresses, strict=True))


def _address(pve: Proxmox, node: NodeFacts, k3s: K3sFacts) -> str:
    """The VM's address, from its k3s Node, else its static configuration, else the guest agent."""
    member = member_of(node, k3s)
    vm = node.vm
    known = next(filter(is_address, member.addresses), "") if member else ""
    if known or vm is None:
        return known
    return known_address(pve, vm.node, vm.vmid, vm.config, is_running=vm.is_running)


def member_of(node: NodeFacts, k3s: K3sFacts) -> K3sNode | None:
    """The k3s Node of the VM, found by its system UUID, or by name if the VM could not be examined."""
    if node.vm:
        uuid = node.vm.config.uuid
        return next((one for one in k3s.nodes if uuid and one.system_uuid == uuid), None)
    return None if node.verdict is Verdict.ABSENT else k3s.node(node.config.vm_name)


# --- one node ---------------------------------------------------------------------------------------------------------


NOTHING_TO_DO = "nothing to do"
NOT_READY = "not Ready"
WORK = {
    Action.CREATE: "create the VM",
    Action.START: "start the VM",
    Action.REPLACE: "replace the VM",
    Action.FINISH: "finish the VM",
    Action.UNDO: "give the VM its old system back",
}


class KeptDisk(NamedTuple):
    """The disk of a system that the VM had before; `node` is where the VM is, `drive` its place there (unused0).

    `is_next`: `undo` would go back to it. `digest` is that of the VM's config: after a change, `drive` may name another
    disk.
    """

    node: str
    drive: str
    volume: str
    size: str
    replaced_at: float
    is_next: bool
    digest: str
    is_redundant: bool
    """A scan has shown that nothing exists only on this disk."""


def kept_disks(vm: VmFacts) -> tuple[KeptDisk, ...]:
    """Those that are still in the VM, the newest first; none during a rebuild, which may need them."""
    record = vm_notes.read(vm.config)
    places = {drive.volume: drive.key for drive in vm.config.unused_drives}
    olds = () if record.rebuild else record.old_systems
    back_to = record.previous_system
    return tuple(
        KeptDisk(
            vm.node,
            places[old.volume],
            old.volume,
            old.size,
            old.replaced_at,
            old == back_to,
            vm.config.digest,
            record.is_redundant(old),
        )
        for old in olds
        if old.volume in places
    )


class Row(NamedTuple):
    """A node, its VM, and what a run would do. None means that it does not exist or is not known.

    `is_ready` is that of the VM's Node in k3s. Times are in Unix seconds.
    """

    node: str
    state: str
    next_run: str
    is_as_wanted: bool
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
    not_ready_since: float | None = None
    image_published_at: float | None = None
    vm_created_at: float | None = None
    old_systems: tuple[KeptDisk, ...] = ()


def node_row(plan: NodePlan, k3s: K3sFacts, address: str) -> Row:
    """The row of a node that was examined."""
    node = plan.facts
    vm = plan.facts.vm
    member = member_of(plan.facts, k3s)
    image = node.past.image if vm else None
    return Row(
        node=node.name,
        state=state_of(node, member, k3s),
        next_run=next_run(plan, k3s),
        is_as_wanted=_is_as_wanted(plan, k3s),
        problems=plan.problems,
        verdict=node.verdict,
        action=plan.action,
        vm=(vm.config.name if vm else "") or node.config.vm_name,
        vmid=vm.vmid if vm else None,
        address=address or None,
        cores=_cores(vm.config) if vm else None,
        memory_mib=vm.config.memory_bytes // MIB if vm else None,
        role=roles.role_of(member) if member else _tagged_role(vm.config) if vm else None,
        k3s_version=member.version if member else None,
        is_ready=member.is_ready if member else None,
        not_ready_since=member.not_ready_since if member else None,
        image_published_at=image.published_at if image else None,
        vm_created_at=(vm.config.created_at or None) if vm else None,
        old_systems=kept_disks(vm) if vm else (),
    )


def dropped_row(node: DroppedNode) -> Row:
    """The row of a node that was not examined, since its keys in `.env` are wrong."""
    return Row(node.name, "left out", _joined(node.name, node.problems), is_as_wanted=False, problems=node.problems)


def _cores(config: VmConfig) -> int | None:
    """Cores times sockets; Proxmox' default for both is 1."""
    cores, sockets = (config.values.get(key, "1") for key in ("cores", "sockets"))
    return int(cores) * int(sockets) if cores.isdecimal() and sockets.isdecimal() else None


def _tagged_role(config: VmConfig) -> Role | None:
    return Role.SERVER if TAG_SERVER in config.tags else Role.AGENT if TAG_AGENT in config.tags else None


def state_of(node: NodeFacts, member: K3sNode | None, k3s: K3sFacts) -> str:
    """The state in a few words, with the VM's node and its name in k3s if these are not the expected ones."""
    if node.vm is None:
        state = {Verdict.ABSENT: "no VM", Verdict.UNREACHABLE: "not reached"}.get(node.verdict, "unknown")
        return f"{state}, but Ready" if member and member.is_ready else state
    where = f" on {node.vm.node}" if node.vm.node != node.name else ""
    if not node.vm.is_running:
        return f"{node.vm.status.qmpstatus or node.vm.status.status}{where}"
    if member is None:
        return f"running{where}{', not in k3s' if k3s.is_known else ''}"
    name = f" as {member.name}" if member.name != node.vm.config.name.lower() else ""
    cordoned = ", cordoned" if member.is_cordoned else ""
    return f"{'Ready' if member.is_ready else NOT_READY}{name}{where}{cordoned}"


def _would_join(plan: NodePlan) -> bool:
    return plan.action is Action.KEEP and plan.facts.verdict is Verdict.JOINING


def _is_as_wanted(plan: NodePlan, k3s: K3sFacts) -> bool:
    """Would a run change nothing and report no problem? A VM that the user keeps stopped is as wanted."""
    is_membership_unknown = k3s.problem is not None and plan.ends_running
    is_changed = plan.is_write or plan.labels or plan.old_disks or _would_join(plan)
    return not (is_changed or plan.problem or is_membership_unknown)


def next_run(plan: NodePlan, k3s: K3sFacts) -> str:
    """What a run would do with the node, or the problems that prevent it."""
    if plan.action is Action.CREATE:
        return f"a run would {WORK[plan.action]}"
    if plan.is_write:
        note = f" ({plan.note})" if plan.note else ""
        return f"a run would {WORK[plan.action]}: {plan.reason}{note}"
    if plan.problem:
        return _joined(plan.name, plan.problems)
    if k3s.problem and plan.ends_running:
        return f"{NOTHING_TO_DO} until k3s can be asked"
    if _would_join(plan):
        work = "start k3s in the VM if it is stopped" if k3s.has_lost(plan.facts.found) else "join the VM to k3s"
        return f"a run would {work}: {plan.reason}"
    if plan.labels:
        return f"a run would set the labels {', '.join(plan.labels)}"
    if plan.old_disks:
        return f"a run would delete {' and '.join(map(disk_title, plan.old_disks))}"
    is_by_choice = plan.action is Action.NOTHING or plan.facts.is_down
    return f"{NOTHING_TO_DO}: {plan.reason}" if is_by_choice else NOTHING_TO_DO


def _joined(node: str, problems: Sequence[Problem]) -> str:
    return "; ".join(without_name(str(problem), node) for problem in problems)


# --- what is newer ----------------------------------------------------------------------------------------------------


class Newer(NamedTuple):
    """Releases of k3s, each with the words of the command that brings it, and by VM how many days its image is older.

    The exit code does not depend on them.
    """

    k3s: Mapping[str, str] = {}
    images: Mapping[str, int] = {}
    setup_scripts: Sequence[OutdatedScript] = ()


def newer_than(plan: Plan, told: Published) -> Newer:
    """What the home could have of what is published."""
    k3s: Mapping[str, str] = {}
    servers = [node.version for node in plan.k3s.nodes if node.is_server]
    if servers and told.releases:
        with suppress(HomelabError):  # a version that is not one of k3s
            k3s = offers([node.version for node in plan.k3s.nodes], servers, told.releases)
    images = {}
    for node in plan.nodes:
        made_from = node.facts.past.image if node.facts.vm else None
        if made_from and made_from.published_at and told.image and told.image.published_at:
            days = round((told.image.published_at - made_from.published_at) / DAY_S)
            if days > 0 and not told.image.sha256.startswith(made_from.sha256):
                images[node.config.vm_name] = days
    return Newer(k3s, images)


def newer_lines(newer: Newer) -> list[str]:
    """Describe newer k3s releases, newer images and changed setup scripts."""
    lines = []
    if newer.k3s:
        first, *others = (f"{release}{{}}: {command(words)}" for release, words in newer.k3s.items())
        lines.append("; ".join([f"k3s {first.format(' is there')}", *(other.format("") for other in others)]))
    if newer.images:
        days = max(newer.images.values())
        age = f"{'up to ' if len(newer.images) > 1 else ''}{days} day{'s' * (days != 1)} older"
        lines.append(f"a newer Ubuntu is there for {', '.join(newer.images)} (image {age}): {command('renew')}")
    return [*lines, *outdated_scripts.describe(newer.setup_scripts)]


# --- all nodes --------------------------------------------------------------------------------------------------------


class Status(NamedTuple):
    """The state of all nodes at the time `now`, in Unix seconds."""

    rows: tuple[Row, ...]
    k3s: K3sFacts
    warnings: tuple[str, ...]
    now: float
    newer: Newer = Newer()
    backups: Sequence[Saved] = ()
    cluster_backup: backup.Last | None = None

    @property
    def exit_code(self) -> ExitCode:
        is_as_wanted = all(row.is_as_wanted for row in self.rows) and self.k3s.problem is None
        return ExitCode.OK if is_as_wanted else ExitCode.FAILED


def as_json(status: Status) -> dict[str, object]:
    """The same data as the table, with exact times and sizes."""
    problem = status.k3s.problem
    backups = backup_status.as_json(status.backups)
    return {
        "exit_code": int(status.exit_code),
        "time": stamp(status.now),
        "nodes": [{**_row_as_json(row), "backup": backups.get(row.vmid or 0)} for row in status.rows],
        "k3s": {"is_wanted": status.k3s.is_wanted, "problem": problem_to_json(problem) if problem else None},
        "backup": status.cluster_backup.as_json() if status.cluster_backup else None,
        "warnings": list(status.warnings),
        "newer": {
            "k3s": [{"release": release, "command": command(words)} for release, words in status.newer.k3s.items()],
            "images": [{"vm": vm, "days_older": days} for vm, days in status.newer.images.items()],
            "setup_scripts": [{"vm": one.vm, "has_run": one.has_run} for one in status.newer.setup_scripts],
        },
    }


def _row_as_json(row: Row) -> dict[str, object]:
    return {
        "node": row.node,
        "state": row.state,
        "next_run": row.next_run,
        "is_as_wanted": row.is_as_wanted,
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
        "not_ready_since": _stamp_or_none(row.not_ready_since),
        "image_published_at": _stamp_or_none(row.image_published_at),
        "vm_created_at": _stamp_or_none(row.vm_created_at),
        "old_systems": [_disk_as_json(disk) for disk in row.old_systems],
    }


def _disk_as_json(disk: KeptDisk) -> dict[str, object]:
    return {
        "node": disk.node,
        "drive": disk.drive,
        "volume": disk.volume,
        "size": disk.size,
        "replaced_at": stamp(disk.replaced_at),
        "is_next": disk.is_next,
        "digest": disk.digest,
        "is_redundant": disk.is_redundant,
    }


def _stamp_or_none(at: float | None) -> str | None:
    return None if at is None else stamp(at)


# --- the table --------------------------------------------------------------------------------------------------------


HEADER = ("node", "VM", "address", "CPU", "memory", "k3s", "image", "state")
DISPENSABLE = ("image", "CPU", "memory")
"""Left out in this order where the lines are too short."""


def show(status: Status, report: Report) -> None:
    """Print the table of nodes, and below it what a run would do."""
    table = [HEADER, *(cells(row, status.k3s, status.now) for row in status.rows)]
    for dispensable in DISPENSABLE:
        if sum(_widths(table)) + 2 * len(table[0]) - 2 > report.columns:
            place = table[0].index(dispensable)
            table = [(*line[:place], *line[place + 1 :]) for line in table]
    widths = _widths(table)
    styles = ["bold", *map(_style, status.rows)]
    for line, style in zip(table, styles, strict=True):
        *before, state = (f"{text:<{width}}  " for text, width in zip(line, widths, strict=True))
        report.say_row(*((text, "bold" if line is table[0] else "") for text in before), (state.rstrip(), style))
    report.say("")
    for nodes, text, cures in next_steps(status):
        _say_with_cures(report, f"{', '.join(nodes)}: ", text, cures)
    for row in status.rows:
        for text in old_system_lines(row, status.now):
            report.say(f"{row.node}: {text}")
    of_cluster = [status.cluster_backup.finding(status.now)] if status.cluster_backup else []
    for text, cure in (*backup_status.findings(status.backups, status.now), *of_cluster):
        _say_with_cures(report, "backup: ", text, [cure] if cure else [])
    for text in newer_lines(status.newer):
        report.say(text)


def _say_with_cures(report: Report, label: str, text: str, cures: Sequence[str]) -> None:
    """The text is wrapped; the cures are not, so that their commands can be pasted."""
    report.say_row((label, ""), (text, ""))
    for cure in cures:
        report.say(f"{'':<{len(label)}}try: {cure}")


def old_system_lines(row: Row, now: float) -> list[str]:
    """For each old system disk its age and size, and how to use or to delete it."""
    lines = []
    for disk in row.old_systems:
        use = f"{command(f'undo {row.vm}')} uses it again; " if disk.is_next else ""
        delete = f"to delete it, on {disk.node}: qm set {row.vmid} --delete {disk.drive} --digest {disk.digest}"
        age = duration(now - disk.replaced_at)
        unique = "" if disk.is_redundant else "it may have the only copy of some files, so it never expires; "
        lines.append(f"{row.vm} keeps its system disk of {age} ago ({disk.volume}, {disk.size}): {unique}{use}{delete}")
    return lines


def _widths(table: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(len, column)) for column in zip(*table, strict=True)]


def cells(row: Row, k3s: K3sFacts, now: float) -> tuple[str, ...]:
    """The cells of a row: `-` for what does not exist, `?` for what is not known."""
    no_vm = "-" if row.verdict is Verdict.ABSENT else "?"
    is_not_member = not k3s.is_wanted or (k3s.is_known and row.vmid is not None)
    no_k3s = "-" if is_not_member else no_vm
    return (
        row.node,
        row.vm or no_vm,
        row.address or no_vm,
        f"{row.cores or no_vm:>{len('CPU')}}",
        f"{_gib(row.memory_mib) or no_vm:>{len('memory')}}",
        " ".join(filter(None, (row.role and row.role.value, row.k3s_version))) or no_k3s,
        image_age(row, now) or no_vm,
        row.state if row.not_ready_since is None else _with_not_ready(row.state, duration(now - row.not_ready_since)),
    )


def _gib(memory_mib: int | None) -> str:
    return f"{round(memory_mib * MIB / GIB, 1):g} GiB" if memory_mib else ""


def _with_not_ready(state: str, how_long: str) -> str:
    """Add how long the Node is not Ready, as in `not Ready 5min` or `stopped, not Ready 2d`."""
    return f"{state} {how_long}" if state.startswith(NOT_READY) else f"{state}, {NOT_READY} {how_long}"


def image_age(row: Row, now: float) -> str:
    """The age of the VM's image; `>` and the VM's age if the VM's notes lack it; empty if neither is known."""
    if row.image_published_at is not None:
        return duration(now - row.image_published_at)
    return f">{duration(now - row.vm_created_at)}" if row.vm_created_at is not None else ""


def _style(row: Row) -> str:
    return "green" if row.is_as_wanted else "bold red" if row.problems else "yellow"


def next_steps(status: Status) -> list[tuple[list[str], str, tuple[str, ...]]]:
    """Nodes, what a run would do with them, and what the user can do. Nodes with the same text are merged."""
    shared: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for row in status.rows:
        cures = tuple(dict.fromkeys(problem.cure for problem in row.problems if problem.cure))
        shared.setdefault((row.next_run, cures), []).append(row.node)
    steps = [(nodes, text, cures) for (text, cures), nodes in shared.items()]
    if problem := status.k3s.problem:
        steps.append((["k3s"], str(problem).removeprefix("k3s "), (problem.cure,)))
    elif not status.k3s.is_wanted:
        steps.append((["k3s"], NOT_WANTED, (way_to_cluster(status.k3s),)))
    return steps
