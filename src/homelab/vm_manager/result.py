"""What came of the plan of one node."""

from __future__ import annotations

from typing import NamedTuple

from homelab.model import (
    K3sFacts,
    NodePlan,
    Outcome,
    Status,
    Verdict,
    VmFacts,
)


class Result(NamedTuple):
    """The report lines of one node, and its VM if that is running.

    `cluster` is k3s as it was when the VM last went off, if the VM has run since the plan was made.
    """

    outcomes: tuple[Outcome, ...]
    running: VmFacts | None = None
    cluster: K3sFacts | None = None


def report_kept(node: NodePlan) -> Result:
    """For a VM that stays as it is."""
    running = node.facts.vm if node.ends_running else None
    if node.problem:
        outcomes = tuple(Outcome.failed(node.name, problem) for problem in node.problems)
        return Result(outcomes, running)
    if running is None:
        return Result((Outcome(node.name, Status.SKIPPED, f"{node.facts.vm_title} is left as it is: {node.reason}"),))
    return Result((Outcome(node.name, Status.OK, _running_title(node, running)),), running)


def _running_title(node: NodePlan, vm: VmFacts) -> str:
    remarks = [] if vm.is_ours else ["not created by homelab"]
    remarks += [f"locked: {vm.status.lock}"] if vm.status.lock else []
    remarks += [node.note] if node.note else []
    remarks += [] if vm.node == node.name else [f"on {vm.node}, not on {node.name}: kept there"]
    note = f" ({'; '.join(remarks)})" if remarks else ""
    if node.facts.verdict is Verdict.HEALTHY:
        return f"{node.facts.vm_title} is healthy, skipping.{note}"
    return f"{node.facts.vm_title} is {node.reason}{note}"


def report_started(node: NodePlan, now: VmFacts, what: str) -> Result:
    """For a VM that was down, and runs `now`."""
    cure = "; ".join(problem.cure for problem in node.problems)
    return Result((Outcome(node.name, Status.CHANGED, f"{node.facts.vm_title} {what}", cure=cure),), now)
