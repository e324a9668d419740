"""Finds the VMs whose updates have long waited for a reboot. Ubuntu installs kernel fixes, but never boots them."""

from collections.abc import Iterator, Sequence

from homelab.errors import Failed, Problem, run_hint
from homelab.guest.system.os_update import read_reboot_request_time
from homelab.health_checker.findings.survey import Survey, check_each_vm
from homelab.model import DAY_S, TAG_KEEP, NodeFacts, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.runtime.invocation import command

OVERDUE_S = 30 * DAY_S


def find_overdue_reboots(survey: Survey) -> Iterator[HealthFinding]:
    """Yield one finding for all VMs, so that the owner is told once. Without any, raise if a VM could not be read."""
    long_running = [node for node in survey.running if node.found.status.uptime_s >= OVERDUE_S]
    overdue = check_each_vm(long_running, lambda node: node if _is_overdue(survey, node) else None)
    if overdue:
        yield HealthFinding(HealthKind.REBOOT_OVERDUE, "cluster", Severity.WARNING, _describe(overdue))


def _is_overdue(survey: Survey, node: NodeFacts) -> bool:
    vm = node.found
    if not survey.k3s.is_responsive(vm):
        raise Failed(f"{vm.title} is not responding")
    since = read_reboot_request_time(survey.log_in(node))
    return since is not None and survey.context.clock.now() - since >= OVERDUE_S


def _describe(nodes: Sequence[NodeFacts]) -> Problem:
    names = [node.config.vm_name for node in nodes]
    if any(node.is_adopted or not node.found.is_ours or TAG_KEEP in node.found.config.tags for node in nodes):
        cure = run_hint("When it suits you, run:", command("restart", *names))  # `renew` would skip such a VM
    else:
        text = "With RENEW_AFTER_DAYS=30 in .env, the schedule takes care of this at night. To do it now, run:"
        cure = run_hint(text, command("renew"))
    why = f"they were installed on {', '.join(names)} over a month ago"
    return Problem("Ubuntu updates are waiting for a reboot", why, cure)
