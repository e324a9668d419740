"""One machine after the other, while the cluster is well: for `renew`, `upgrade`, several --replace and `destroy`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import HomelabError, TimedOut
from homelab.runtime.clock import Pace, Wait, wait_for

PATIENCE_S = 1800
STEADY_S = 60
PACE = Pace(first_s=5, longest_s=15)


class Turn(NamedTuple):
    """What is done with one machine. Progress is shown under the name `node`.

    `work` returns whether the next turn may follow. `reasons_to_wait` says why the machine may not go down now; None
    if that is not asked.
    """

    node: str
    work: Callable[[], bool]
    reasons_to_wait: Callable[[], Sequence[str]] | None = None


class End(NamedTuple):
    """How many turns were begun. `error` is why the next one was not, unless the last of them forbade it.

    It is Interrupted after Ctrl-C, and TimedOut, with the reasons as its `why`, if the cluster did not get well.
    """

    begun: int
    error: HomelabError | None = None


def take_turns(
    context: Context, turns: Sequence[Turn], *, patience_s: float = PATIENCE_S, steady_s: float = STEADY_S
) -> End:
    """Do each turn's work once there is no reason to wait. Raises what that work raises.

    After the first turn, the cluster has to be well twice, `steady_s` apart. An unattended run only looks.
    """
    timeout_s = 0 if context.config.request.is_unattended else patience_s
    wait = Wait("the cluster is not well", timeout_s, context.clock, pace=PACE)
    for number, turn in enumerate(turns):
        try:
            context.journal.interruption.check()
            _wait_until_well(context, turn, wait, steady_s if number else 0)
        except HomelabError as error:
            return End(number, error)
        if not turn.work():
            return End(number + 1)
    return End(len(turns))


def _wait_until_well(context: Context, turn: Turn, wait: Wait, steady_s: float) -> None:
    if (reasons_to_wait := turn.reasons_to_wait) is None:
        return
    reasons = ""

    def is_well() -> bool:
        nonlocal reasons
        if reasons := "; ".join(reasons_to_wait()):
            context.report.progress(f"{turn.node}: waiting: {reasons}")
        return not reasons

    try:
        with context.report.at_work(turn.node):
            wait_for(is_well, bool, wait)
            if steady_s:
                wait.clock.sleep(steady_s)
                wait_for(is_well, bool, wait)
    except TimedOut as error:
        raise TimedOut(wait.what, reasons or error.why, error.cure) from error
