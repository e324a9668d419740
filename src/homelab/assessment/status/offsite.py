"""Sums up the off-site copy for `status`. Read-only."""

from homelab.errors import Failed
from homelab.health_checker.findings.offsite_copies import list_coverage
from homelab.health_checker.findings.survey import Survey
from homelab.model.sizes import format_bytes
from homelab.runtime.durations import format_rough_duration
from homelab.volume_backups.offsite import access


def list_lines(survey: Survey) -> list[str]:
    """Return the age of each newest copy, what has none, and the stored size. Without a copy, there are no lines."""
    context = survey.context
    if not (context.config.offsite.address and access.find_sender(context)):
        return []
    try:
        state = access.read_state(context)
        coverages = list(list_coverage(survey, state))
    except Failed:
        return ["unknown"]
    if not state.listed_at:
        return [f"the repository has not been read{f': {state.error}' if state.error else ' yet'}"]

    now = context.clock.now()
    ages = [f"{one.subject} {format_rough_duration(now - one.newest.saved_at)} old" for one in coverages if one.newest]
    lacking = [one.subject for one in coverages if not one.newest]
    progress = "sending now" if state.is_sending else ""
    notes = [
        f"no copy of {' or '.join(lacking)}" if lacking else "",
        f"{format_bytes(state.stored_bytes)} stored" if state.stored_bytes else "",
        "the last upload has failed" if state.error else progress,
    ]
    return [line for line in (", ".join(ages), "; ".join(filter(None, notes))) if line]
