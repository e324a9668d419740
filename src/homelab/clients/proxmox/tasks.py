"""Waits for Proxmox tasks and checks their exit status."""

from __future__ import annotations

import logging
import re
from typing import Any, NamedTuple

from homelab.clients.proxmox.errors import NOT_THERE, cure_for, reason
from homelab.clients.proxmox.parsers import rows, table, text
from homelab.clients.proxmox.transport import Transport
from homelab.errors import Misunderstood, NotThere, TaskFailed, TimedOut, Undecided, Unreachable
from homelab.runtime.clock import Clock, Wait, wait_for

logger = logging.getLogger(__name__)

LOG_LINES = 5
SILENCE_S = 900
"""For so long a task's state may be unreadable in a row, as while its node restarts."""
UPID = re.compile(r"UPID:[\w.-]+(?::[^\s:/]*){6,}")


class TaskState(NamedTuple):
    """The state of a task; `trouble` says why it could not be read."""

    status: str = ""
    exit_status: str = ""
    trouble: str = ""

    def __str__(self) -> str:
        return self.trouble or self.status


def wait(transport: Transport, upid: str, *, clock: Clock, timeout_s: float) -> str:
    """Wait until a task has succeeded; returns its exit status (`OK` or `WARNINGS: n`).

    Raises TaskFailed with the last log lines, or TimedOut if the task still runs after timeout_s or its state could not
    be read for SILENCE_S. Polls every 0.05 s at first, later every 2 s.
    """
    node, kind, subject = _parts(upid)
    what = f"task {kind} {subject}on {node}"
    path = f"/nodes/{node}/tasks/{upid}"
    cure = f"it may go on by itself; look at it on {node}: pvenode task status '{upid}'"
    silent_since: float | None = None

    def is_over(seen: TaskState) -> bool:
        nonlocal silent_since
        if not seen.trouble:
            silent_since = None
            return seen.status == "stopped"
        silent_since = clock.now() if silent_since is None else silent_since
        return clock.now() - silent_since >= SILENCE_S

    state = wait_for(lambda: _look(transport, path, what), is_over, Wait(what, timeout_s, clock, cure))
    if state.trouble:
        raise TimedOut(what, f"its state could not be read for {SILENCE_S // 60} minutes: {state.trouble}", cure)
    if state.exit_status == "OK":
        return state.exit_status
    log = _log(transport, path)
    if state.exit_status.startswith("WARNINGS"):
        logger.warning("%s ended with %s: %s", what, state.exit_status, "; ".join(log))
        return state.exit_status
    if NOT_THERE.search(state.exit_status):
        raise NotThere(what, state.exit_status, "look where the VM is: GET /cluster/resources", status=500)
    remedy = cure_for("\n".join([state.exit_status, *log]), token=upid.split(":")[7]) or _see(path)
    raise TaskFailed(f"{what} failed", _reason(state.exit_status, log), remedy)


def check(answer: Any, what: str) -> None:
    """Raise Misunderstood if an answer is not a task's UPID."""
    if not isinstance(answer, str) or not UPID.fullmatch(answer):
        shown = repr(answer)[:80]
        raise Misunderstood(what, f"{shown} is no task id", "report this with the Proxmox version")


def _parts(upid: str) -> tuple[str, str, str]:
    """Node, type and subject (for messages) of `UPID:node:pid:pstart:starttime:type:id:user:`."""
    check(upid, "a task of Proxmox'")
    parts = upid.split(":")
    subject = f"VM {parts[6]}" if parts[6].isdigit() else parts[6]
    return parts[1], parts[5], f"of {subject} " if subject else ""


def _look(transport: Transport, path: str, what: str) -> TaskState:
    """Read the task's state. Connection errors are returned as a state, so that the caller keeps waiting."""
    try:
        seen = table(transport.call("GET", f"{path}/status"), what)
    except (Unreachable, Undecided, Misunderstood) as error:
        return TaskState(trouble=str(error))
    return TaskState(text(seen, "status"), text(seen, "exitstatus"))


def _log(transport: Transport, path: str) -> list[str]:
    """The last lines of the task's log, or the error if it cannot be read."""
    try:
        lines = rows(transport.call("GET", f"{path}/log", {"limit": 500}), path)
    except (Unreachable, Undecided, Misunderstood) as error:
        return [str(error)]
    return [text(line, "t") for line in lines][-LOG_LINES:]


def _reason(exit_status: str, log: list[str]) -> str:
    """QEMU's own messages if there are any, else the exit status and the last log lines."""
    if (own := reason(exit_status, log)) != exit_status:
        return own
    more = [line for line in log if line.strip() and exit_status not in line]
    return "; ".join([exit_status, *more])


def _see(path: str) -> str:
    """In quotes, since a shell would take the ! of an API token for a command of its own."""
    _, _, node, _, upid = path.split("/")
    return f"see its log on {node}: pvenode task log '{upid}'"
