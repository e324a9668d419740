"""Errors as what / why / cure, and the exit codes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple, Self, TypeVar


class ExitCode(IntEnum):
    """What the caller (a person, cron) learns from the end of the process."""

    OK = 0
    FAILED = 1
    CONFIGURATION = 2
    PARTLY = 3
    LOCKED = 4
    INTERRUPTED = 130


class Problem(NamedTuple):
    """Something a person has to know: what is wrong, why, and what to do about it."""

    what: str
    why: str
    cure: str

    def __str__(self) -> str:
        return f"{self.what}: {self.why}" if self.why else self.what


class HomelabError(Exception):
    """Base of all errors that a user can cause or cure."""

    exit_code = ExitCode.FAILED
    """How a run ends that cannot go on for this."""

    def __init__(self, what: str, why: str = "", cure: str = "") -> None:
        self.problem = Problem(what, why, cure)
        self.what, self.why, self.cure = self.problem
        super().__init__(str(self.problem))

    def reworded(self, what: str, why: str, cure: str) -> Self:
        """The same error, with all else that it holds, in other words."""
        other = type(self).__new__(type(self))
        other.__dict__.update(self.__dict__)
        HomelabError.__init__(other, what, why, cure)
        return other


class ConfigError(HomelabError):
    """The configuration cannot be used; holds every problem found."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = tuple(problems)
        super().__init__("configuration", "; ".join(str(problem) for problem in self.problems))


class CannotBegin(HomelabError):
    """What was typed is wrong, or not enough."""

    exit_code = ExitCode.CONFIGURATION


class Unreachable(HomelabError):
    """No connection came about, so the request certainly did not run (refused, TLS, name lookup, connect time-out)."""


class Silent(Unreachable):
    """Nobody answers at any address or port of the machine: it seems to be off."""


class NoNodeReached(Unreachable):
    """There is no connection to any node; the search for the nodes knows why."""

    def __init__(self, what: str) -> None:
        super().__init__(what, "no node is reached", "see what is said of each node")


class ChangedIdentity(Unreachable):
    """The machine shows another certificate or host key than the one that it is known by: it may be another one."""


class Undecided(HomelabError):
    """The connection ended before the answer: the request may or may not have run. Look before acting."""


FORBIDDEN = 403
"""The HTTP status of a refusal for lack of privileges."""


class Refused(HomelabError):
    """The server answered, and the answer is no. `status` is the HTTP status, or the exit code on SSH."""

    def __init__(self, what: str, why: str, cure: str = "", *, status: int) -> None:
        super().__init__(what, why, cure)
        self.status = status


class Misunderstood(HomelabError):
    """The answer cannot be read (not JSON, wrong type, a field missing): it means neither yes nor no."""


class NotThere(Refused):
    """Proxmox' own word that a VM, volume or task does not exist."""


class TaskFailed(HomelabError):
    """A Proxmox task ended with anything but OK or WARNINGS."""


class TimedOut(HomelabError):
    """A deadline passed; `why` holds the last thing seen."""


class NodeFailed(HomelabError):
    """One node cannot go on; the others can."""


class StillMember(NodeFailed):
    """A machine that was to go is as much a member of the cluster as before, and the cluster needs it."""


class TakenBack(NodeFailed):
    """The VM has its old system again, since the new one did not come up, or could not take its place in k3s."""


class UnusableDisk(NodeFailed):
    """The disk with a VM's k3s data cannot be mounted, so that k3s cannot run."""


class BeingMoved(UnusableDisk):
    """A VM's k3s is stopped while the last of its data is copied to its data disk."""


class InUse(NodeFailed):
    """Somebody else works on the VM right now, so it is left as it is."""


class Locked(HomelabError):
    """Another run holds the lock."""

    exit_code = ExitCode.LOCKED


GO_ON = "run again to go on from here"
"""The cure for work that was interrupted. The report puts a command in its place where that is not the same run."""


class Interrupted(HomelabError):
    """A person, or the system, wants the run to end: nothing new is begun."""

    exit_code = ExitCode.INTERRUPTED


Read = TypeVar("Read")


def or_none(read: Callable[[], Read]) -> Read | None:
    """None if the read fails."""
    try:
        return read()
    except HomelabError:
        return None
