"""What Ctrl-C has left behind, and how the command can be resumed."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from homelab.model.settings import NodeConfig


class WorkList(NamedTuple):
    """The VMs of a command that must not simply be repeated, because it would do its work on each of them again."""

    vms: Sequence[NodeConfig]
    command_for: Callable[[Sequence[NodeConfig]], str]
    """Returns the command that works on only these of them."""
    finishes_begun_work: bool = False
    """That command also finishes what was begun on them. Otherwise a run has to do that first."""


class Aftermath(NamedTuple):
    """The last lines of a command that was interrupted."""

    outages: Sequence[str]
    """Sentences that say what is down."""
    next_step: str
    """A cure with at most one command."""
