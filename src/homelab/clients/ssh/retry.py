"""Decides whether to try again when a VM that has answered in this run cannot be reached."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import TypeVar

from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import ForwardingRefused, LoginRefused, UnknownHostKey
from homelab.errors import ChangedIdentity, TimedOut, Unreachable
from homelab.runtime.clock import Backoff, Clock, Wait, set_variable, wait_for

RETRY_S = 15
PACE = Backoff(first_s=0.5, longest_s=2)
LASTING_ERRORS = (ChangedIdentity, UnknownHostKey, LoginRefused, ForwardingRefused)
"""The machine has answered, and would answer the same again."""

Result = TypeVar("Result")
RetryCondition = Callable[[Unreachable], bool]
_CONDITION: ContextVar[RetryCondition] = ContextVar("retry_condition", default=lambda _: True)


def retry_only_if(condition: RetryCondition) -> AbstractContextManager[None]:
    """Inside the block, retry a lost connection only if `condition` accepts its error."""
    return set_variable(_CONDITION, condition)


@contextmanager
def no_retries() -> Iterator[None]:
    """Fail at once inside the block or the decorated function, which finds out whether a machine answers."""
    with retry_only_if(lambda _: False):
        yield


class LoginHistory:
    """Remembers the addresses that have accepted a login in this run. Without a clock, nothing is retried."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock
        self._is_up: dict[tuple[str, int], bool] = {}
        """Has an entry for each host and port that has accepted a login. It is False if `retry` has since given up."""

    def record_login(self, machine: SshTarget) -> None:
        self._is_up[machine.host, machine.port] = True

    def has_answered(self, machine: SshTarget) -> bool:
        return (machine.host, machine.port) in self._is_up

    def retry(self, machine: SshTarget, attempt: Callable[[], Result]) -> Result:
        """Return the result of `attempt`, which must not send a command. Raises Unreachable.

        If a machine that has answered is unreachable, repeat it for RETRY_S. One that stays down is not waited for
        again until it has accepted another login.
        """
        address = machine.host, machine.port
        result = _try(attempt)
        if isinstance(result, Unreachable) and self._clock and self._is_up.get(address):
            if _CONDITION.get()(result):
                wait = Wait("no answer", RETRY_S, self._clock, pace=PACE, step=f"reconnecting to {machine.host}")
                with suppress(TimedOut):
                    result = wait_for(lambda: _try(attempt), lambda last: not isinstance(last, Unreachable), wait)
            self._is_up[address] = not isinstance(result, Unreachable)
        if isinstance(result, Unreachable):
            raise result
        return result


def _try(attempt: Callable[[], Result]) -> Result | Unreachable:
    """Return the result of `attempt`, or its error if that may be temporary. Raise any other error."""
    try:
        return attempt()
    except LASTING_ERRORS:
        raise
    except Unreachable as error:
        return error
