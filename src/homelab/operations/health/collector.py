"""Collects the health findings of the whole cluster, whichever VMs the command names. Read-only."""

import logging
from collections.abc import Sequence

from homelab.errors import HomelabError
from homelab.health_checker.survey import Survey
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.operations.health.checks import CHECKS, Check, Tier

logger = logging.getLogger(__name__)


def collect(survey: Survey, tier: Tier, checks: Sequence[Check] = CHECKS) -> Health:
    """Make the checks up to this tier. One that fails reports nothing, and its kind does not count as checked."""
    findings: dict[str, HealthFinding] = {}
    checked: set[HealthKind] = set()
    for check in checks:
        if not check.is_due(survey, tier):
            continue
        try:
            with (
                survey.context.report.at_work(text="checking the cluster's health"),
                survey.k3s.servers.expecting_outages(),
            ):
                findings |= {finding.key: finding for finding in check.find(survey)}
        except HomelabError as error:
            logger.debug("cannot check for %s: %s", check.kind.value, error)
        else:
            checked.add(check.kind)
    return Health(tuple(findings.values()), frozenset(checked), survey.unseen)
