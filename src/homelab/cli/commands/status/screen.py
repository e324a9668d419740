"""Prints the status for a person."""

from collections.abc import Sequence

from homelab.cli.commands.status import old_disks
from homelab.cli.commands.status.rows import NOT_READY, NOTHING_TO_DO, StatusRow
from homelab.cli.commands.status.snapshot import StatusSnapshot
from homelab.cli.commands.status.updates import describe_updates
from homelab.errors import run_hint
from homelab.model import (
    GIB,
    MIB,
    K3sFacts,
    Verdict,
)
from homelab.model.change import Approval
from homelab.model.unfinished import BLOCKS_RUNS
from homelab.operations import backup_status
from homelab.report import Report, change_messages
from homelab.report.plan_messages import K3S_NOT_CONFIGURED, configure_cluster_cure
from homelab.runtime.durations import format_rough_duration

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
