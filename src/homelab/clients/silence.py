"""Opens TCP connections, and can shorten the wait for a port that has just failed to answer.

Such a port is still tried each time, so a machine that is back is noticed: on a LAN, it answers within milliseconds.
"""

import errno
import socket
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import NamedTuple

from homelab.runtime.clock import Clock, set_variable

SHORT_TIMEOUT_S = 1.0
VALID_S = 120
"""After this long, a port gets a full wait again, which a machine behind a very slow link needs."""
NO_ANSWER_ERRORS = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)
"""macOS reports EHOSTDOWN for an address on the LAN that has recently failed to respond."""


class _Memory(NamedTuple):
    clock: Clock
    silent_at: dict[tuple[str, int], float]
    """When a full wait for each host and port has ended without an answer."""


_MEMORY: ContextVar[_Memory | None] = ContextVar("silent ports", default=None)


def remembering(clock: Clock) -> AbstractContextManager[None]:
    """Remember the silent ports inside the block, and in the threads that are started there."""
    return set_variable(_MEMORY, _Memory(clock, {}))


def connect(endpoint: tuple[str, int], timeout_s: float) -> socket.socket:
    """Return a connection to a host and port. Raises OSError."""
    memory = _MEMORY.get()
    if memory is None:
        return socket.create_connection(endpoint, timeout_s)

    silent_at = memory.silent_at.pop(endpoint, None)
    if silent_at is not None and memory.clock.now() - silent_at >= VALID_S:
        silent_at = None
    try:
        return socket.create_connection(endpoint, timeout_s if silent_at is None else SHORT_TIMEOUT_S)
    except OSError as error:
        if isinstance(error, TimeoutError) or error.errno in NO_ANSWER_ERRORS:
            memory.silent_at[endpoint] = memory.clock.now() if silent_at is None else silent_at
        raise
