"""Reads all VMs of the Proxmox cluster for `destroy`, and notes what could not be read. Read-only."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import Failed, NotThere, Problem
from homelab.health_checker.vms.power_history import TASK_HISTORY_LIMIT
from homelab.model import VmFacts, VmRow
from homelab.operations.destroy import plan
from homelab.runtime.thread_pool import ThreadPool


class UnreadVms(NamedTuple):
    """What follows from the VMs that could not be read."""

    without_block: tuple[VmRow, ...]
    hidden: tuple[VmRow, ...]
    """Those on unreachable nodes that have a name from `.env`."""
    unchecked_nodes: tuple[str, ...]
    """The Proxmox hosts without a block that have such VMs. They do not keep `destroy` from finishing."""
    problems: tuple[Problem, ...]


def read_vms(context: Context, guests: Sequence[VmRow]) -> tuple[list[VmFacts], UnreadVms]:
    """Read the VMs among the guests. Skip those that have been deleted since, or were given up with their host."""
    rows = [row for row in guests if not (row.is_container or row.is_abandoned)]
    with ThreadPool() as pool:
        results = dict(zip(rows, pool.map(partial(_read_vm, context), rows), strict=True))
    vms = [result for result in results.values() if isinstance(result, VmFacts)]
    failures = {row: result for row, result in results.items() if isinstance(result, Problem)}
    return vms, _sort_unread(context, failures)


def _read_vm(context: Context, row: VmRow) -> VmFacts | Problem | None:
    """Return the VM, or why it cannot be read, or None if it is gone."""
    pve = context.pve
    try:
        return VmFacts(
            row.node, row.vmid, pve.vm_status(row.node, row.vmid), pve.vm_config(row.node, row.vmid), row.pool
        )
    except NotThere:
        return None
    except Failed as error:
        return Problem(f"{row.node}: cannot read the host's VMs", str(error), error.cure or "Try again.")


def _sort_unread(context: Context, failures: Mapping[VmRow, Problem]) -> UnreadVms:
    """Group the unreadable VMs by whether `.env` has a block for them or their host, and whether that host responds."""
    names = {node.vm_name for node in context.config.nodes}
    without_block = tuple(row for row in failures if row.name.lower() not in names)
    hidden = []
    unchecked_nodes = set()
    problems = []
    for row, problem in failures.items():
        has_block = row not in without_block
        if row.node in context.unreached:  # that problem is reported for the node itself
            if has_block:
                hidden.append(row)
        elif has_block or row.node in context.pve.links:
            problems.append(problem)
        else:
            unchecked_nodes.add(row.node)
    return UnreadVms(without_block, tuple(hidden), tuple(sorted(unchecked_nodes)), tuple(problems))


def find_possible_copies(context: Context, vms: Sequence[VmFacts]) -> tuple[list[VmFacts], list[Problem]]:
    """Return those of homelab's VMs that are or may be restored copies, and a problem for each uncertain one."""
    names = {node.vm_name for node in context.config.nodes}
    created = [vm for vm in vms if plan.is_created_by_homelab(vm.config, names)]
    with ThreadPool() as pool:
        results = list(pool.map(partial(_is_copy, context, vms), created))
    copies = [vm for vm, result in zip(created, results, strict=True) if result]  # True or a Problem
    return copies, [result for result in results if isinstance(result, Problem)]


def _is_copy(context: Context, vms: Sequence[VmFacts], vm: VmFacts) -> bool | Problem:
    """Return whether the VM is a restored copy (see `is_restored_copy`), or a problem if that is unknown.

    A VM on an unreachable node is not checked, because it is kept anyway.
    """
    if vm.node in context.unreached:
        return False
    has_twin = any(other.config.uuid == vm.config.uuid != "" for other in vms if other.vmid != vm.vmid)
    try:
        tasks = context.pve.tasks(vm.node, vmid=vm.vmid, limit=TASK_HISTORY_LIMIT)
    except Failed as error:
        return Problem(
            f"cannot check whether {vm.title} is a copy of another VM", str(error), error.cure or "Try again."
        )
    return plan.is_restored_copy(vm, tasks, has_twin=has_twin)
