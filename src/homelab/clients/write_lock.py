"""The interface of the lock that a client asks before each change. Every client that can write is built with one."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol


class WriteLock(Protocol):
    """The run's lock on the cluster. Whatever a method raises keeps the change from being sent."""

    def write(self, what: str, node: str, vmid: int, /) -> AbstractContextManager[Callable[[str], None]]:
        """Take the lock, and record the write that the block sends. Yield a function that records its Proxmox task."""
        ...

    def confirm(self) -> None:
        """Check that the run may still write, before a change that the journal does not record."""
        ...


class NoLock:
    """Allows everything and records nothing.

    It is for the requests that take and release the lock itself, and for the logins of `init` and `trust`, which change
    nothing in a VM.
    """

    def write(self, _what: str, _node: str, _vmid: int) -> AbstractContextManager[Callable[[str], None]]:
        return nullcontext(lambda _upid: None)

    def confirm(self) -> None:
        pass
