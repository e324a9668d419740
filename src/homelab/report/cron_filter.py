"""Selects what a --cron run reports: changes, and persistent conditions that have not been reported yet."""

from collections.abc import Collection, Mapping, Sequence

from homelab.model import NodePlan, Notice, Outcome, Rule, Status


def find_persistent_notices(outcomes: Sequence[Outcome], plans: Sequence[NodePlan]) -> dict[Outcome, Notice]:
    """Return a notice for each outcome that the next run would repeat."""
    by_name = {plan.label: plan for plan in plans}
    notices = {outcome: _persistent_notice(outcome, by_name.get(outcome.node)) for outcome in outcomes}
    return {outcome: notice for outcome, notice in notices.items() if notice}


def _persistent_notice(outcome: Outcome, plan: NodePlan | None) -> Notice | None:
    """Return the notice for a problem or for a VM that is left stopped, otherwise None.

    A VM that Proxmox is about to start gets no notice, because the next run checks whether it started.
    """
    is_in_grace_period = plan is not None and plan.rule is Rule.GRACE and not plan.is_write
    if plan and is_in_grace_period and plan.facts.power.host_uptime_s is not None:
        return None
    if outcome.status is Status.FAILED or (outcome.cure and not outcome.is_advice):
        return Notice(outcome.node, str(outcome), is_problem=outcome.status is Status.FAILED)
    if outcome.status is not Status.SKIPPED or plan is None or plan.is_write or not plan.facts.is_off:
        return None
    may_have_crashed = plan.rule is Rule.PARKED and not plan.facts.power.was_switched_off
    return Notice(outcome.node, str(outcome), is_problem=may_have_crashed)


def select_outcomes(
    outcomes: Sequence[Outcome], notices: Mapping[Outcome, Notice], new: Collection[Notice]
) -> list[Outcome]:
    """Return the changes, the outcomes with new notices, and the other non-persistent outcomes of those nodes."""
    unreported = [outcome for outcome in outcomes if outcome.status is Status.CHANGED or notices.get(outcome) in new]
    nodes = {outcome.node for outcome in unreported}
    return [
        outcome for outcome in outcomes if outcome in unreported or (outcome.node in nodes and outcome not in notices)
    ]
