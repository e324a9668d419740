"""The journal entries from which scheduled runs decide whether to restart a hung VM or thaw a frozen one."""

from typing import NamedTuple

from homelab.model import DAILY_S, DAY_S, NodeFacts, VmFacts
from homelab.state import vm_notes
from homelab.state.journal import Journal, find_unended_entry
from homelab.state.records import missing_packages

AGENT_SEEN = "agent-seen"
HANG_SEEN = "hang-seen"
HANG_ENDED = "hang-ended"
HANG_RESTART = "hang-restart"
HANG_CURED = "hang-cured"
RESET_SEEN = "etcd-reset-seen"
RESET_ENDED = "etcd-reset-ended"
FREEZE_SEEN = "freeze-seen"
FREEZE_ENDED = "freeze-ended"
AGENT_REFRESH_S = 7 * DAY_S
"""The entry about the guest agent is written again after this time, so that it never is among the journal's oldest."""
UPTIME_TOLERANCE_S = 600
"""How old a VM's uptime may be when it is compared with the time of a restart."""


class HangHistory(NamedTuple):
    """What earlier runs know about a VM."""

    has_agent: bool = False
    """Its present OS is known to have a guest agent."""
    hung_for_s: float = 0
    """The time since a run first found it hung."""
    since_restart_s: float | None = None
    """The time since a scheduled run last restarted it."""
    may_be_left_out: bool = False
    """During its present boot, a run has seen a sign that etcd was reset without it."""


class RepeatedHangs(NamedTuple):
    """The hangs of one VM that scheduled restarts have cured within a day."""

    restart_count: int
    was_starved: bool
    """The last of them looked like a lack of memory."""


def read_history(journal: Journal, vm: VmFacts) -> HangHistory:
    """Return the VM's history. A restart that was interrupted before it stopped the VM does not count."""
    restart = journal.latest((HANG_RESTART,), uuid=vm.config.uuid)
    since_restart_s = journal.now - restart["at"] if restart else None
    if since_restart_s is not None and vm.status.uptime_s > since_restart_s + UPTIME_TOLERANCE_S:
        since_restart_s = None
    hung_for_s = _find_age_s(journal, vm, HANG_SEEN, HANG_ENDED) or 0
    reset_age_s = _find_age_s(journal, vm, RESET_SEEN, RESET_ENDED)
    may_be_left_out = reset_age_s is not None and reset_age_s <= vm.status.uptime_s + UPTIME_TOLERANCE_S
    return HangHistory(_has_agent(journal, vm), hung_for_s, since_restart_s, may_be_left_out)


def _has_agent(journal: Journal, vm: VmFacts) -> bool:
    """Return whether the journal or the VM's notes show that its present OS has a guest agent."""
    if _find_agent_age_s(journal, vm) is not None:
        return True

    # A run on any machine that sets up the hourly job also installs the agent, unless installing packages fails.
    is_set_up = vm.is_ours and vm.config.has_agent_enabled and vm_notes.read(vm.config).has_hourly_job
    return is_set_up and not missing_packages.find(journal, vm).reasons


def _is_agent_record_due(journal: Journal, vm: VmFacts) -> bool:
    age_s = _find_agent_age_s(journal, vm)
    return age_s is None or age_s > AGENT_REFRESH_S


def record_agent(journal: Journal, vm: VmFacts) -> None:
    """Record that the VM's present OS has a guest agent."""
    if _is_agent_record_due(journal, vm):
        journal.note(AGENT_SEEN, system=vm_notes.read(vm.config).os_id)


def record_state(journal: Journal, vm: VmFacts, *, is_hung: bool) -> None:
    """Record when a hang begins or ends. If the VM was started again in the meantime, a new hang begins."""
    _record_period(journal, vm, HANG_SEEN, HANG_ENDED, is_present=is_hung)


def record_etcd_reset(journal: Journal, vm: VmFacts, *, is_left_out: bool) -> None:
    """Record whether etcd may have been reset without this server, for the runs that cannot ask k3s."""
    _record_period(journal, vm, RESET_SEEN, RESET_ENDED, is_present=is_left_out)


def record_freeze(journal: Journal, vm: VmFacts, *, is_frozen: bool) -> float:
    """Record when a freeze begins or ends, and return for how many seconds it has lasted."""
    _record_period(journal, vm, FREEZE_SEEN, FREEZE_ENDED, is_present=is_frozen)
    return _find_age_s(journal, vm, FREEZE_SEEN, FREEZE_ENDED) or 0


def _record_period(journal: Journal, vm: VmFacts, seen: str, ended: str, *, is_present: bool) -> None:
    """Write the entry `seen` when a condition begins, and the entry `ended` when it is over."""
    age_s = _find_age_s(journal, vm, seen, ended)
    # An entry from before the VM's start is about an earlier period. One from the future means that the clock was set.
    is_recorded = age_s is not None and 0 <= age_s <= vm.status.uptime_s
    if is_present and not is_recorded:
        journal.note(seen, uuid=vm.config.uuid)
    elif not is_present and age_s is not None:
        journal.note(ended, uuid=vm.config.uuid)


def record_restart(journal: Journal, vm: VmFacts) -> None:
    """Record that a scheduled run is about to restart the VM."""
    journal.note(HANG_RESTART, uuid=vm.config.uuid)


def record_cure(journal: Journal, node: NodeFacts) -> None:
    """Record that a scheduled restart has brought the hung VM back."""
    journal.note(HANG_CURED, vm=node.config.vm_name, uuid=node.found.config.uuid, starved=node.is_starved)


def find_repeated_hangs(journal: Journal, node: NodeFacts) -> RepeatedHangs | None:
    """Return the cured hangs of the day up to the last one, or None if that was the only one or is a day old."""
    last = journal.find_recent(HANG_CURED, DAILY_S, uuid=node.found.config.uuid)  # it ends before its daily reminder
    if last is None:
        return None
    count = sum(last["at"] - entry["at"] < DAY_S for entry in journal.select((HANG_CURED,), node.config.vm_name))
    return RepeatedHangs(count, last.get("starved") is True) if count > 1 else None


def _find_agent_age_s(journal: Journal, vm: VmFacts) -> float | None:
    entry = journal.latest((AGENT_SEEN,), system=vm_notes.read(vm.config).os_id)
    return journal.now - entry["at"] if entry else None


def _find_age_s(journal: Journal, vm: VmFacts, seen: str, ended: str) -> float | None:
    entry = find_unended_entry(journal, seen, ended, uuid=vm.config.uuid)
    return journal.now - entry["at"] if entry else None
