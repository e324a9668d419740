"""Formats a plan: what `plan` shows for each node, and what a run announces."""

from __future__ import annotations

from collections.abc import Iterator

from homelab.model import GIB, Action, K3sFacts, NodePlan, Outcome, Plan, Status, Verdict, VmSize
from homelab.runtime.invocation import command
from homelab.state.vm_notes import describe_old_disk

SERVER_KEY = "K3S_EXISTING_NODE_IP"
K3S_NOT_CONFIGURED = f"{SERVER_KEY} not set, skipping k3s join"


def create_cluster_cure() -> str:
    """Return the cure for having no k3s cluster configured, whether or not its creation was started."""
    return f"to create a k3s cluster, or to finish one that was begun: {command('create-cluster')}"


def configure_cluster_cure(k3s: K3sFacts) -> str:
    """Return the cure for an unset K3S_EXISTING_NODE_IP, with its former value if earlier runs saw a cluster."""
    if k3s.remembered:
        return f"put the line of your k3s cluster back into .env: {SERVER_KEY}={','.join(k3s.remembered)}"
    return f"set it to the address of a k3s server; {create_cluster_cure()}"


def format_announcement(node: NodePlan) -> str:
    """Return the line that a run prints before it changes the node's VM."""
    return f"{node.name}: {node.action.value}: {node.reason}{_format_notes(node)}"


def dry_run_outcomes(plan: Plan) -> Iterator[Outcome]:
    """Yield the outcomes that a dry run reports."""
    for node in plan.nodes:
        yield from _planned_outcomes(node, plan.k3s)
        if not plan.is_k3s_started:
            yield from _join_failure(node, plan.k3s)
    if not plan.k3s.is_wanted:
        yield Outcome("k3s", Status.SKIPPED, K3S_NOT_CONFIGURED, configure_cluster_cure(plan.k3s))


def _planned_outcomes(node: NodePlan, k3s: K3sFacts) -> tuple[Outcome, ...]:
    """Return the outcomes that a dry run reports for one node."""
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
    details = f"{_describe_size(node.size)}{rule}{_format_notes(node)}"
    what = f"{node.facts.vm_title}: {node.action.value}: {node.reason}{details}"
    outcomes = [Outcome(node.name, status, what, cure=cure), *node.preview]
    if node.labels:
        labels = f"{node.config.vm_name} gets the labels {', '.join(node.labels)}"
        outcomes.append(Outcome(node.name, Status.CHANGED, labels))
    for old_disk in node.old_disks:
        outcomes.append(
            Outcome(node.name, Status.CHANGED, f"{node.facts.vm_title}: delete {describe_old_disk(old_disk)}")
        )
    return tuple(outcomes)


def _join_failure(node: NodePlan, k3s: K3sFacts) -> tuple[Outcome, ...]:
    """Return the failure that a run would report if the VM has to join an unreachable k3s cluster."""
    if k3s.problem is None or not node.ends_running:
        return ()
    return (Outcome.failed(node.name, k3s.problem._replace(what=node.unknown_membership)),)


def _describe_size(size: VmSize | None) -> str:
    if size is None:
        return ""
    cores = f"{size.cores} core{'s' * (size.cores > 1)}"
    return f"; {cores}, {size.memory_mib} MiB, disk {size.disk_bytes / GIB:.4g} GiB"


def _format_notes(node: NodePlan) -> str:
    notes = "; ".join(filter(None, (_describe_migration(node), node.note)))
    return f" ({notes})" if notes else ""


def _describe_migration(node: NodePlan) -> str:
    """Describe a planned data migration. The size is an upper bound, since the real one is known only in the VM."""
    if not (node.action is Action.REPLACE and node.facts.moves_data):
        return ""
    drive = node.facts.found.config.system_drive
    size_limit = f", {drive.options['size']} at most," if drive and "size" in drive.options else ""
    prefix = "it is started first, and" if node.facts.is_down else "first"
    return (
        f"{prefix} its k3s data{size_limit} moves to a disk of its own while k3s runs; "
        "then k3s is away for some minutes"
    )
