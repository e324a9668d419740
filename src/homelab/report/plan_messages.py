"""The words for a plan: what `plan` shows for each node, and what a run announces."""

from __future__ import annotations

from collections.abc import Iterator

from homelab.model import GIB, Action, K3sFacts, NodePlan, Outcome, Plan, Size, Status, Verdict
from homelab.runtime.invocation import command
from homelab.state.vm_notes import disk_title

KEY = "K3S_EXISTING_NODE_IP"
NOT_WANTED = f"{KEY} not set, skipping k3s join"


def way_to_new_cluster() -> str:
    """The cure where no k3s cluster is configured, whether or not one was begun."""
    return f"to create a k3s cluster, or to finish one that was begun: {command('create-cluster')}"


def way_to_cluster(k3s: K3sFacts) -> str:
    """The same, or the line that `.env` has lost if earlier runs have seen a cluster."""
    if k3s.remembered:
        return f"put the line of your k3s cluster back into .env: {KEY}={','.join(k3s.remembered)}"
    return f"set it to the address of a k3s server; {way_to_new_cluster()}"


def announcement(node: NodePlan) -> str:
    """What a run says before it changes the node's VM."""
    return f"{node.name}: {node.action.value}: {node.reason}{_note(node)}"


def dry_run_outcomes(plan: Plan) -> Iterator[Outcome]:
    """What a dry run reports."""
    for node in plan.nodes:
        yield from _planned_outcomes(node, plan.k3s)
        yield from () if plan.is_k3s_started else _join_failure(node, plan.k3s)
    if not plan.k3s.is_wanted:
        yield Outcome("k3s", Status.SKIPPED, NOT_WANTED, way_to_cluster(plan.k3s))


def _planned_outcomes(node: NodePlan, k3s: K3sFacts) -> tuple[Outcome, ...]:
    """What a dry run reports for a node."""
    rule = f" [{node.rule.title}]" if node.rule else ""
    if node.problem and not node.is_write:
        return tuple(
            Outcome.failed(node.name, problem._replace(why=f"{problem.why}{rule}")) for problem in node.problems
        )
    if node.action is Action.KEEP and node.facts.verdict is Verdict.JOINING and k3s.problem is None:
        work = "start k3s if it is stopped" if k3s.has_lost(node.facts.found) else "join"
        return (Outcome(node.name, Status.CHANGED, f"{node.facts.vm_title}: {work}: {node.reason}"),)
    status = {Action.KEEP: Status.OK, Action.NOTHING: Status.SKIPPED}.get(node.action, Status.CHANGED)
    cure = "; ".join(problem.cure for problem in node.problems)
    what = f"{node.facts.vm_title}: {node.action.value}: {node.reason}{_size_note(node.size)}{rule}{_note(node)}"
    labels = f"{node.config.vm_name} gets the labels {', '.join(node.labels)}"
    return (
        Outcome(node.name, status, what, cure=cure),
        *node.preview,
        *([Outcome(node.name, Status.CHANGED, labels)] if node.labels else []),
        *(
            Outcome(node.name, Status.CHANGED, f"{node.facts.vm_title}: delete {disk_title(old)}")
            for old in node.old_disks
        ),
    )


def _join_failure(node: NodePlan, k3s: K3sFacts) -> tuple[Outcome, ...]:
    """The failure that a run would report if the VM is to join a k3s cluster that does not answer."""
    if k3s.problem is None or not node.ends_running:
        return ()
    return (Outcome.failed(node.name, k3s.problem._replace(what=node.unknown_membership)),)


def _size_note(size: Size | None) -> str:
    if size is None:
        return ""
    cores = f"{size.cores} core{'s' * (size.cores > 1)}"
    return f"; {cores}, {size.memory_mib} MiB, disk {size.disk_bytes / GIB:.4g} GiB"


def _note(node: NodePlan) -> str:
    notes = "; ".join(filter(None, (_move_note(node), node.note)))
    return f" ({notes})" if notes else ""


def _move_note(node: NodePlan) -> str:
    """How much there is to copy can be seen only in the VM."""
    if not (node.action is Action.REPLACE and node.facts.moves_data):
        return ""
    drive = node.facts.found.config.system_drive
    most = f", {drive.options['size']} at most," if drive and "size" in drive.options else ""
    first = "it is started first, and" if node.facts.is_down else "first"
    return f"{first} its k3s data{most} moves to a disk of its own while k3s runs; then k3s is away for some minutes"
