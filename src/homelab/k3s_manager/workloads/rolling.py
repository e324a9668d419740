"""Works on one machine at a time while the cluster is healthy. Used by `renew`, `upgrade`, `destroy` and --replace."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import HomelabError, TimedOut
from homelab.runtime.clock import Backoff, Wait, pause, wait_for

HEALTH_TIMEOUT_S = 1800
STEADY_S = 60
PACE = Backoff(first_s=5, longest_s=15)


class RollingStep(NamedTuple):
    """One step of a rolling operation: the work on a single machine."""

    node: str
    """The name under which progress is shown."""
    work: Callable[[], bool]
    """Does the work and returns whether the next step may follow."""
    reasons_to_wait: Callable[[], Sequence[str]] | None = None
    """Returns why the machine cannot be taken down now. None skips the check."""


class RollingResult(NamedTuple):
    """The result of a rolling operation."""

    begun: int
    """The number of steps that were started."""
    error: HomelabError | None = None
    """Why the next step was not started. None if all ran, or if the last step's work stopped the operation.

    It is Interrupted after Ctrl-C. It is TimedOut, with the reasons as its `why`, if the cluster did not become
    healthy. It is NodeFailed if a VM has rebooted after its setup script, which the next one would do too.
    """


def run_rolling(
    context: Context, steps: Sequence[RollingStep], *, patience_s: float = HEALTH_TIMEOUT_S, steady_s: float = STEADY_S
) -> RollingResult:
    """Run each step once there is no reason to wait. Its phase is numbered, and errors from its work propagate.

    After the first step, the cluster must be healthy in two checks `steady_s` apart. An unattended run checks the
    cluster but does not wait for it to recover.
    """
    timeout_s = 0 if context.config.request.is_unattended else patience_s
    wait = Wait("the cluster is not healthy", timeout_s, context.clock, pace=PACE)
    for index, step in enumerate(steps):
        try:
            context.interruption.check()
            _wait_until_healthy(context, step, wait, steady_s if index else 0)
            while context.boot_checks:  # each raises if a VM has rebooted unexpectedly since its setup script began
                _, check_boot = context.boot_checks.popitem()
                check_boot()
        except HomelabError as error:
            return RollingResult(index, error)

        with context.report.numbered(index + 1, len(steps)):
            if not step.work():
                return RollingResult(index + 1)
    return RollingResult(len(steps))


def _wait_until_healthy(context: Context, step: RollingStep, wait: Wait, steady_s: float) -> None:
    """Wait until the step has no reason to wait, and again after `steady_s`. Raise TimedOut with the last reasons."""
    if (reasons_to_wait := step.reasons_to_wait) is None:
        return
    reasons = ""

    def is_healthy() -> bool:
        nonlocal reasons
        if reasons := "; ".join(reasons_to_wait()):
            context.report.progress(f"waiting for a healthy cluster: {reasons}")
        return not reasons

    try:
        with context.report.at_work(step.node):
            wait_for(is_healthy, bool, wait)
            if steady_s:
                pause(wait.clock, steady_s, "checking that the cluster stays healthy")
                wait_for(is_healthy, bool, wait)
    except TimedOut as error:
        raise TimedOut(wait.what, reasons or error.why, error.cure) from error
