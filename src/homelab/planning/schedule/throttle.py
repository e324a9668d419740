"""Decides what a frequent schedule has to wait for. Pure.

Such a schedule catches people in the middle of their work, so only starting and restarting a VM get faster with it.
"""

from collections.abc import Sequence
from enum import Enum

from homelab.errors import Problem, run_hint
from homelab.model import Action, K3sFacts, NodePlan, Outcome, Plan, Rule, Verdict
from homelab.runtime.invocation import command

DELAY_S = 30 * 60
OUTAGE_GRACE_S = 15 * 60
"""How long a VM may be AWAY, or wait for another run's lock, before anyone is notified."""


class Condition(Enum):
    """A state of a VM whose duration matters. The values are stored."""

    MISSING = "missing"
    DOWN = "down"
    """Counts from the announcement of its rebuild."""
    AWAY = "away"
    """Its host is unreachable, shutting down or still booting, or it is off during a Proxmox backup."""


def is_frequent(interval_minutes: int | None) -> bool:
    """Return whether a schedule with this interval gets the delays."""
    return interval_minutes is not None and interval_minutes * 60 < DELAY_S


def find_condition(node: NodePlan) -> Condition | None:
    """Return the condition in which the run has found the VM, if any."""
    facts = node.facts
    is_unreachable = facts.verdict is Verdict.UNREACHABLE or facts.unreachable_host != ""
    is_in_backup = facts.verdict is Verdict.UNKNOWN and facts.vm is not None and facts.vm.status.lock == "backup"
    is_host_rebooting = facts.power.is_host_stopping or (node.rule is Rule.GRACE and not node.is_write)
    if is_unreachable or is_in_backup or is_host_rebooting:
        return Condition.AWAY
    if facts.verdict is Verdict.ABSENT:
        return Condition.MISSING
    return Condition.DOWN if facts.is_down else None


def is_due_for_rebuild(node: NodePlan) -> bool:
    """Return whether the schedule rebuilds a VM that is down, now or after its delay."""
    return node.announces_rebuild or (node.action is Action.REPLACE and node.rule is Rule.UNATTENDED_REPLACE)


def delay_new_os(node: NodePlan, lasted_s: float) -> NodePlan:
    """Return the plan without its creation or rebuild, unless the VM's condition has lasted long enough."""
    name = node.config.vm_name
    if lasted_s >= DELAY_S:
        return node

    if node.action is Action.CREATE:
        what = f"VM {name} is missing"
        verb = "create"
        cure = run_hint("To create it now, run:", command("run", name))
    elif is_due_for_rebuild(node):
        what = f"{node.facts.vm_title} is down, and starting it has not helped"
        verb = "rebuild"
        if node.facts.is_startable:
            cure = run_hint("To start it as it is, run:", command("start", name))
        else:
            cure = run_hint("To rebuild it now, run:", command("rebuild", name))
    else:
        return node

    why = f"scheduled runs wait {DELAY_S // 60} minutes before they {verb} it, in case someone is working on it"
    return NodePlan(
        node.facts, Action.NOTHING, why, Problem(what, why, cure), announces_rebuild=is_due_for_rebuild(node)
    )


def is_repair(node: NodePlan, k3s_facts: K3sFacts) -> bool:
    """Return whether the pass changes the VM or its k3s. Watching a hung VM is no repair, since every run has to."""
    is_joining = node.facts.verdict is Verdict.JOINING and node.ends_running and k3s_facts.is_known
    return node.is_write or (is_joining and not node.facts.is_hung)


def list_waiting_vms(plan: Plan) -> list[str]:
    """Return the names of the VMs that hang or need a repair. If there are none, return those that wait for k3s.

    A VM of the second kind may only be waiting for one of the first.
    """
    broken = [node for node in plan.nodes if node.facts.is_hung or is_repair(node, plan.k3s)]
    return [node.config.vm_name for node in broken or [node for node in plan.nodes if node.awaits_k3s]]


def delay_retry(node: NodePlan, failed_action: str, failures: Sequence[Outcome]) -> NodePlan:
    """Return a plan that only repeats the errors of the last repair, instead of trying again.

    Two repairs go ahead: a start, unless it was a start that failed, and the rebuild of a VM that is stuck on boot,
    which has a delay of its own.
    """
    is_untried_start = node.action is Action.START and failed_action != Action.START.value
    if not failures or node.rule is Rule.STUCK or is_untried_start:
        return node

    first, *more = (Problem(failure.what, failure.why, failure.cure) for failure in failures)
    reason = f"its repair failed less than {DELAY_S // 60} minutes ago"
    return NodePlan(node.facts, Action.NOTHING, reason, first, more=tuple(more))
