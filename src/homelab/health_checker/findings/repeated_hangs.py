"""Finds the VMs that keep hanging. Their nodes are Ready in between, because the schedule restarts them."""

from collections.abc import Iterator

from homelab.errors import Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.model import Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.runtime.invocation import command
from homelab.state.records.hangs import RepeatedHangs, find_repeated_hangs


def find_hanging_vms(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each VM that the schedule has restarted at least twice in a day."""
    for node in survey.nodes:
        if hangs := find_repeated_hangs(survey.context.journal, node):
            name = node.config.vm_name
            yield HealthFinding(HealthKind.VM_HANGS, name, Severity.ERROR, _describe(name, hangs), label=node.label)


def _describe(name: str, hangs: RepeatedHangs) -> Problem:
    if hangs.was_starved:
        cause = "an app takes all of its memory"
        cure = run_hint("Give that app a memory limit. To find it, run:", "kubectl top pods -A --sort-by=memory")
    else:
        cause = "its kernel crashes or its storage stalls"
        cure = run_hint("To see how its last boot ended, run:", command("ssh", name, "'sudo journalctl -b -1 -n 50'"))

    why = (
        f"the schedule has restarted it {hangs.restart_count} times in a day, probably because {cause}. "
        "Further restarts are reported once a day"
    )
    return Problem(f"{name} keeps hanging", why, cure)
