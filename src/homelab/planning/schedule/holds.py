"""Follows from run to run how long a sign has held back the work on a VM. Pure."""

from collections.abc import Mapping

from homelab.errors import join_hints
from homelab.model import DAY_S, Verdict
from homelab.model.hold import SILENT_HOST, HeldWork, Hold
from homelab.model.settings import Config, StoppedVm
from homelab.planning.downtime import start_hint
from homelab.planning.schedule.signs import HELD_STEPS, ScheduledStep, Sign, VmActivity, list_reasons

UNSEEN_LIMIT_S = 2 * DAY_S
"""A hold that no run has met for this long is over. A renewal may be tried only once a day, in RENEW_WINDOW."""
CORDONS = frozenset({Sign.CORDON.name, Sign.OTHER_SERVER_CORDONED.name})
SHOWN_BY_FACTS = CORDONS | {Sign.SHUT_DOWN.name, Sign.LOCK.name}
"""The signs that every command sees. Only the step that is held back reads the others."""


def follow_hold(
    earlier: Hold | None, met: Mapping[str, Hold | None], activity: VmActivity, config: Config, now: float
) -> Hold | None:
    """Return what holds back the work on the VM now and since when, or None if nothing does.

    `earlier` is the hold that an earlier run has stored. `met` has the holds that the steps of this run have met, by VM
    name, and None for a VM whose work was free to go ahead.
    """
    node = activity.node
    name = node.config.vm_name
    uptime_s = max(
        (other.vm.status.uptime_s for other in activity.others if other.vm and other.vm.is_running), default=0
    )
    if node.config.is_often_off or not uptime_s:  # nothing runs after `stop --all`
        return None

    current = _find_held_start(activity, config, now)
    if current is None:  # no start is held back, but a repair or a renewal may be
        current = met.get(name)
        went_ahead = name in met and current is None
        is_same = earlier is not None and current is not None and earlier.sign == current.sign
        is_recent = earlier is not None and now - earlier.seen_at <= UNSEEN_LIMIT_S
        if earlier and is_recent and not (is_same or went_ahead or _has_ended(earlier, activity, config)):
            return earlier  # a passing sign, such as the lock of a nightly backup, does not restart the count
        if current is None or _has_ended(current, activity, config):
            return None

    # Decide when the current hold began.
    if earlier is None:  # the time during which the whole cluster was off does not count
        return current._replace(since=max(current.since, now - uptime_s))
    if earlier.sign != current.sign:
        return current._replace(since=now)
    return current._replace(since=max(earlier.since, node.stopped_at or 0))


def _find_held_start(activity: VmActivity, config: Config, now: float) -> Hold | None:
    """Return why a VM that is down stays down, unless the user has chosen that it should."""
    node = activity.node
    since = node.stopped_at or now
    if node.vm is None:
        if not (node.is_stopped_on_purpose and node.may_be_off):  # any other outage of a host fails the run
            return None
        return Hold(HeldWork.START, SILENT_HOST, "its host does not respond", start_hint([node]), since, now)

    is_tagged_by_user = node.is_kept_off and not (node.downtime and node.downtime.owns_tag)
    is_unmanaged = is_tagged_by_user or node.vm.status.is_ha_managed or config.policy.stopped_vm is StoppedVm.KEEP
    if is_unmanaged or not node.is_down or node.vm.is_running:
        return None

    reasons = (reason for reason in list_reasons(activity, config) if ScheduledStep.START in HELD_STEPS[reason.sign])
    reason = next(reasons, None)
    if reason is None:
        return None
    retire = f"If you have retired the VM, set {node.config.key('NODE_ENABLED')}=0."
    cure = join_hints(reason.cure or start_hint([node]), retire)
    return Hold(HeldWork.START, reason.sign.name, reason.why, cure, since, now)


def _has_ended(hold: Hold, activity: VmActivity, config: Config) -> bool:
    """Return whether the facts show that the sign has gone, or that the VM needs no repair any more."""
    node = activity.node
    if node.vm is None:
        return node.verdict is Verdict.ABSENT
    if hold.sign == SILENT_HOST:  # the VM could be read, so its host responds again
        return True
    if node.verdict is Verdict.UNKNOWN or (hold.sign in CORDONS and activity.k3s.failed_to_answer):
        return False  # the facts that would show the sign could not be read
    if hold.work is HeldWork.START:  # the caller has found that no start is held back any more
        return True
    if hold.work is HeldWork.REPAIR and node.verdict is Verdict.HEALTHY:
        return True
    return hold.sign in SHOWN_BY_FACTS and all(
        reason.sign.name != hold.sign for reason in list_reasons(activity, config)
    )
