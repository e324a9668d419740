"""Waits until a VM is a Ready member; gives up early if its log shows an error that will not go away."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field

from homelab.errors import ChangedIdentity, NodeFailed, Problem, Refused, TimedOut, Undecided, Unreachable
from homelab.k3s_manager.cluster.node_sync import is_member
from homelab.k3s_manager.service import known_errors
from homelab.k3s_manager.service.known_errors import KnownError
from homelab.model import K3sNode, VmFacts
from homelab.runtime.clock import Clock, Pace, Wait, wait_for
from homelab.state.reported import LOG

PACE = Pace(first_s=1.0, longest_s=5.0)
FIRST_LOG_S = 5
"""The log is not read before this: k3s has hardly started."""
STALE_READY_S = 60
"""Kubernetes marks a Node NotReady some 40 s after its machine went off; one that is Ready after 60 s is alive."""
LONGEST_START_S = 2700
"""The longest first start of k3s on a small machine, if it makes progress."""
STUCK_S = 300
"""Without anything new in its log for this long, k3s makes no progress."""
LONG_STEPS = ("Preparing data dir", "Importing images from")
"""Steps during which k3s may log nothing for many minutes, on a slow disk."""
VARYING = re.compile(r'time="[^"]*"|\b[0-9a-f]{8,}\b|\d+')


@dataclass(frozen=True, slots=True)
class Awaited:
    """The VM to wait for.

    `journal` returns the log of its k3s service. A Node that is Ready with the boot ID `stale_boot_id` does not count
    for STALE_READY_S: that may be its state from before the VM was started. `goes_on` is for the first start of k3s:
    the wait is extended while k3s makes progress, up to LONGEST_START_S, and `goes_on` is called with a message.
    `is_server` and `is_etcd` are the roles that its Node has to show: it is Ready before it has them.
    """

    name: str
    vm: VmFacts
    journal: Callable[[], str]
    stale_boot_id: str = "-"
    goes_on: Callable[[str], None] | None = None
    is_server: bool = False
    is_etcd: bool = False

    def has_joined(self, node: K3sNode) -> bool:
        has_roles = (node.is_server or not self.is_server) and (node.is_etcd or not self.is_etcd)
        return has_roles and is_member(node, self.vm)


class NotReady(NodeFailed):
    """The VM is no Ready member; `known` is the known error in its log, if there is one."""

    def __init__(self, problem: Problem, known: KnownError | None = None) -> None:
        super().__init__(*problem)
        self.known = known


@dataclass(slots=True)
class Progress:
    """Whether k3s gets on with its start: its log tells of no trouble, and of something new now and then."""

    name: str
    seen_s: float
    _said: set[str] = field(default_factory=set)
    _failing_since: float | None = None

    def look(self, journal: str, now: float) -> None:
        """Raise NotReady once the log has shown permanent errors for long enough.

        Numbers and times do not make a line new: k3s that waits says the same again and again.
        """
        lines = journal.splitlines()
        found = known_errors.latest_error(journal)
        said = {VARYING.sub("#", line) for line in lines}
        is_busy = bool(lines) and any(step in lines[-1] for step in LONG_STEPS)
        if (is_busy or said - self._said) and found is None:
            self.seen_s = now
        self._said |= said
        if found is None or found[0].is_temporary:
            self._failing_since = None
            return
        error, line = found
        self._failing_since = now if self._failing_since is None else self._failing_since
        if now - self._failing_since >= error.lasts_s:
            raise NotReady(error.problem(self.name, line), error)


def wait_until_member(look: Callable[[], K3sNode | None], awaited: Awaited, clock: Clock, timeout_s: float) -> None:
    """Return when the VM is a Ready member. `look` returns its Node; errors in it are retried.

    Raises NotReady if that takes too long, and sooner if the VM's log keeps showing a permanent error.
    """
    began = clock.now()
    seen = ""
    has_told = False
    progress = Progress(awaited.name, began)

    def is_ready() -> bool:
        nonlocal seen, has_told
        node = None
        try:
            node = look()
            seen = _described(node)
        except (Unreachable, Undecided, Refused, TimedOut) as error:
            seen = str(error)
        waited_s = clock.now() - began
        if node and awaited.has_joined(node):
            return node.boot_id != awaited.stale_boot_id or waited_s >= STALE_READY_S
        if waited_s >= FIRST_LOG_S:
            journal = _log_of(awaited)
            progress.look(journal, clock.now())
            if awaited.goes_on and not has_told and (words := known_errors.words_before_restart(journal)):
                has_told = True
                awaited.goes_on(f"{awaited.name}: k3s has ended, and is started again; it said: {words}")
        return False

    while True:
        try:
            wait_for(is_ready, bool, Wait(awaited.name, timeout_s, clock, pace=PACE))
            return
        except TimedOut as error:
            now = clock.now()
            timeout_s = min(progress.seen_s + STUCK_S, began + LONGEST_START_S) - now
            if timeout_s <= 0 or awaited.goes_on is None:
                raise _too_late(awaited, f"not within {now - began:.0f} s; last seen: {seen}") from error
            awaited.goes_on(f"{awaited.name}: k3s is slow, and gets up to {LONGEST_START_S // 60} minutes to start")


def _log_of(awaited: Awaited) -> str:
    """Empty if it cannot be read at the moment."""
    try:
        return awaited.journal()
    except ChangedIdentity:
        raise
    except (Unreachable, Undecided, Refused, TimedOut):
        return ""


def _too_late(awaited: Awaited, why: str) -> NotReady:
    """With the known error in the VM's log, else with the last words of k3s there."""
    journal = _log_of(awaited)
    if found := known_errors.latest_error(journal):
        error, line = found
        problem = error.problem(awaited.name, line)
        return NotReady(problem._replace(why="; ".join(filter(None, (problem.why, why)))), error)
    words = known_errors.last_log_line(journal)
    cure = f"kubectl describe node {awaited.name}; in the VM: journalctl -u k3s -u k3s-agent -n 50"
    return NotReady(Problem(f"{awaited.name} did not become Ready", f"{why}{LOG}{words}" if words else why, cure))


def _described(node: K3sNode | None) -> str:
    if node is None:
        return "no Node of that name"
    state = "Ready" if node.is_ready else "not Ready"
    if node.is_etcd and not (node.is_etcd_voter and node.is_etcd_healthy):
        state += " and no healthy voter of etcd"
    return f"a Node that is {state}, system UUID {node.system_uuid}"
