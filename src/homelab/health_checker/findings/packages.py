"""Finds the VMs in which homelab could not install a package that it needs. Reads only the journal."""

from collections.abc import Iterator

from homelab.guest.new_os.packages import describe_missing, find_needed_missing
from homelab.health_checker.findings.survey import Survey
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind


def find_missing_packages(survey: Survey) -> Iterator[HealthFinding]:
    for node in survey.nodes:
        if missing := find_needed_missing(survey.context.journal, node.config, node.found):
            problem = describe_missing(node.config, node.found, missing)
            name = node.config.vm_name
            yield HealthFinding(HealthKind.PACKAGES_MISSING, name, Severity.WARNING, problem, label=node.label)
