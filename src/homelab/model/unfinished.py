"""Work that an earlier command began and did not finish."""

from enum import Enum, auto
from typing import NamedTuple

from homelab.errors import Problem, join_hints, run_hint


class WorkKind(Enum):
    """What was begun. It decides which commands have to wait for the work."""

    DESTROY = auto()
    RESTORE = auto()
    ROLLBACK = auto()
    K3S_STEP = auto()
    """A new release or new options on one node."""
    CLUSTER_CREATION = auto()
    REBUILD = auto()
    """The rebuild of a VM, or its return to the previous OS."""
    REPAIR = auto()
    """Anything else that a run finishes along the way, such as a half-created VM or a cordon."""
    UPGRADE = auto()
    OPTIONS = auto()
    """New k3s options that only some nodes have."""
    VOLUME_SWAP = auto()
    """A volume's directory may be missing, or its app may still use the files that were set aside."""


BLOCKS_RUNS = frozenset({WorkKind.DESTROY, WorkKind.RESTORE, WorkKind.ROLLBACK})
STOPS_K3S = BLOCKS_RUNS | {WorkKind.K3S_STEP}
"""The work that may be the reason why k3s does not respond."""


class UnfinishedWork(NamedTuple):
    """One piece of unfinished work, and the command that resumes it."""

    kind: WorkKind
    what: str
    """A clause, such as "the upgrade to k3s v1.34.1+k3s1 is not finished"."""
    command: str
    alternative: str = ""
    """A hint that says how to abandon the work instead."""
    rebuilt_vm: int | None = None
    """The number of the block whose VM is being rebuilt or renewed."""
    first_step: str = ""
    """A hint that says what to fix before resuming."""

    @property
    def cure(self) -> str:
        return join_hints(self.first_step, run_hint("To resume, run:", self.command), self.alternative)

    @property
    def warning(self) -> Problem:
        return Problem(self.what, cure=self.cure)

    @property
    def refusal(self) -> Problem:
        """The error of a command that has to wait for this work."""
        return Problem("no changes were made", self.what, self.cure)
