"""Decides whether a VM that a restart has not brought back is rebuilt, and words the result. Pure."""

import math
from collections.abc import Iterator

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import TAG_KEEP, K3sFacts, NodeFacts, VmFacts, VmStatus
from homelab.model.history import BootCause
from homelab.model.settings import Config, HungVm, Step, StoppedVm
from homelab.planning.schedule.hung_vm import Hang, list_standing_objections
from homelab.runtime.durations import format_duration, format_period
from homelab.runtime.invocation import command

NOTICE_S = 30 * 60
"""The time between the announcement of a rebuild and the rebuild."""
BUSY_BYTES_PER_S = 16 * 1024
"""A file system check on a slow disk does more than this, and the log of an emergency shell does less."""
BUSY_ALERT_S = 3600
LOST_AFTER_S = 60
"""Kubernetes marks a node as not Ready within this time of its last report, which a quick start can precede."""
WAIT_FOR_DISKS = "Its disks are busy, so it may be checking a file system. Give it time to finish."
PREVENTION = f"To prevent that, give the VM the tag {TAG_KEEP} in Proxmox."


def are_disks_busy(first: VmStatus, last: VmStatus) -> bool | None:
    """Return whether the VM has kept its disks busy between two readings, or None if that is unknown."""
    elapsed_s = last.uptime_s - first.uptime_s
    if first.traffic_bytes is None or last.traffic_bytes is None or elapsed_s <= 0:
        return None
    return sum(last.traffic_bytes[1:]) - sum(first.traffic_bytes[1:]) >= BUSY_BYTES_PER_S * elapsed_s


def find_objection_of_settings(node: NodeFacts, config: Config) -> str:
    """Return why the settings do not let a run rebuild this VM after a failed restart, or ""."""
    policy = config.policy
    if blocker := config.find_blocker(Step.REBUILD, node.config.number):
        return blocker.what
    if node.is_adopted:
        return "an adopted VM is rebuilt only on request"
    if policy.hung_vm is HungVm.REBUILD:
        return ""
    if policy.hung_vm is HungVm.REPORT:
        return "HUNG_VM=report"
    if policy.stopped_vm is not StoppedVm.REPLACE:
        return f"STOPPED_VM={policy.stopped_vm.value}"
    return "" if node.boot.follows_crash else "HUNG_VM is not set to rebuild"


def list_rebuild_objections(hang: Hang, config: Config, rebuilt_count: int) -> Iterator[str]:
    """Yield each reason not to rebuild the VM, other than its disks and the guards of every rebuild.

    `rebuilt_count` is the number of VMs that this run has already rebuilt.
    """
    node = hang.node
    boot = node.boot
    if objection := find_objection_of_settings(node, config):
        yield objection
    yield from list_standing_objections(hang, config)
    if node.has_blocked_disks or not node.is_hung:
        yield "it may still accept connections"
    if boot.cause is not BootCause.RESTART:
        yield "it has been started again since that restart, so someone may be working on it"
    if any((member.not_ready_since or 0) > boot.booted_at for member in hang.k3s.nodes_of(node.found)):
        yield "its k3s node has reported since that restart"
    # A rebuild that was interrupted before it had shut the VM down does not count.
    was_interrupted = boot.booted_at < (node.past.replaced_at or 0) <= node.past.now
    if node.past.was_replaced_recently and not was_interrupted:
        yield "it was already rebuilt less than 24 hours ago"
    if rebuilt_count >= config.policy.max_replacements:
        yield f"the limit MAX_REPLACEMENTS={config.policy.max_replacements} has been reached"


def advise_rebuild(node: NodeFacts, config: Config) -> str:
    """Return the cure for a VM whose restart has failed."""
    if node.boot.has_failed_rebuild:
        return "Neither a restart nor a new OS has helped, so check the VM's hardware, storage and network in Proxmox."
    may_be_rebuilt = not find_objection_of_settings(node, config) and TAG_KEEP not in node.found.config.tags
    automatic = f"Otherwise, a run will rebuild it if that is safe. {PREVENTION}" if may_be_rebuilt else ""
    return join_hints(_rebuild_hint(node, "A restart has not helped. To rebuild the VM, run:"), automatic)


def advise_rebuild_after_restart(node: NodeFacts, k3s: K3sFacts) -> str:
    """Return the second cure for a hung VM whose k3s node has not reported in this boot, or else "".

    Only the schedule records its restarts, so this is all that any computer can tell after one by the owner.
    """
    lost_at = [member.not_ready_since or math.inf for member in k3s.nodes_of(node.found)]
    was_silent = bool(lost_at) and max(lost_at) < node.boot.booted_at + LOST_AFTER_S
    return _rebuild_hint(node, "If a restart does not help, rebuild the VM:") if was_silent else ""


def describe_failed_boot(vm: VmFacts, waited_s: float, console_hint: str) -> Problem:
    """Return the error for a VM that was started or restarted, and answers neither SSH nor its guest agent."""
    rebuild = run_hint("If its OS no longer boots, rebuild the VM:", command("rebuild", vm.config.name))
    return Problem(
        f"{vm.config.name} did not become Ready",
        f"it has not responded to SSH or its guest agent for {format_duration(waited_s)}",
        join_hints(console_hint, rebuild),
    )


def describe_announcement(node: NodeFacts, left_s: float) -> Problem:
    return Problem(
        f"{node.config.vm_name} is stuck on boot, and will be rebuilt in {format_period(left_s)}",
        "a restart has not helped, so it gets a new OS and keeps its old disk",
        join_hints(PREVENTION, _rebuild_hint(node, "To rebuild it now, run:")),
    )


def describe_objection(node: NodeFacts, objection: str, cure: str = "") -> Problem:
    return Problem(
        f"{node.config.vm_name} could not be repaired by a restart",
        f"it is not rebuilt automatically, because {objection}",
        cure or _rebuild_hint(node, "To rebuild the VM, run:"),
    )


def _rebuild_hint(node: NodeFacts, text: str) -> str:
    return run_hint(text, command("rebuild", node.config.vm_name))
