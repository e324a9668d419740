"""What a run with --cron reports: changes, and lasting conditions that were not reported before."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from homelab.model import NodePlan, Notice, Outcome, Rule, Status


def lasting_notices(outcomes: Sequence[Outcome], plans: Sequence[NodePlan]) -> dict[Outcome, Notice]:
    """The notices for those outcomes that the next run would repeat."""
    by_name = {one.name: one for one in plans}
    found = {outcome: _lasting_notice(outcome, by_name.get(outcome.node)) for outcome in outcomes}
    return {outcome: notice for outcome, notice in found.items() if notice}


def _lasting_notice(outcome: Outcome, planned: NodePlan | None) -> Notice | None:
    """The notice for a problem, or a VM that is left stopped.

    None for a VM that Proxmox is about to start: the next run sees whether it did.
    """
    is_grace = planned is not None and planned.rule is Rule.GRACE and not planned.is_write
    if planned and is_grace and planned.facts.power.host_uptime_s is not None:
        return None
    if outcome.status is Status.FAILED or outcome.cure:
        return Notice(outcome.node, str(outcome), is_trouble=outcome.status is Status.FAILED)
    if outcome.status is not Status.SKIPPED or planned is None or planned.is_write or not planned.facts.is_off:
        return None
    may_have_crashed = planned.rule is Rule.PARKED and not planned.facts.power.was_switched_off
    return Notice(outcome.node, str(outcome), is_trouble=may_have_crashed)


def changes_and_news(
    outcomes: Sequence[Outcome], notices: Mapping[Outcome, Notice], new: Collection[Notice]
) -> list[Outcome]:
    """The changes, the outcomes whose notices are new, and what else was done on the nodes of both."""
    fresh = [one for one in outcomes if one.status is Status.CHANGED or notices.get(one) in new]
    nodes = {outcome.node for outcome in fresh}
    return [one for one in outcomes if one in fresh or (one.node in nodes and one not in notices)]
