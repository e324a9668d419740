"""Finds the full disks in all running VMs. Read-only."""

from collections.abc import Sequence

from homelab.guest.storage import disk_usage
from homelab.health_checker.findings.survey import Survey
from homelab.model import NodeFacts
from homelab.model.health import HealthFinding
from homelab.runtime.thread_pool import ThreadPool


def find_full_disks(survey: Survey) -> list[HealthFinding]:
    """Return what the pass has found, and ask the guest agents of the VMs that it has not checked."""
    context = survey.context
    known = context.result.full_disks

    def check(node: NodeFacts) -> Sequence[HealthFinding]:
        file_systems = () if node.is_silent else survey.k3s.guest_agents.take(node.found).file_systems
        return disk_usage.judge_disks(node.config, node.found, file_systems, survey.plan.k3s.node(node.k3s_name))

    with ThreadPool() as pool:
        others = pool.map(check, [node for node in survey.running if node.label not in known])
        return sorted((disk for disks in (*known.values(), *others) for disk in disks), key=lambda disk: disk.subject)
