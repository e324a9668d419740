"""Lets several checks share one read."""

from collections.abc import Callable
from typing import TypeVar, cast

from homelab.errors import Failed
from homelab.runtime.keyed_locks import KeyedLocks

Fact = TypeVar("Fact")


class SharedReads:
    """Remembers results and errors by key. Thread-safe."""

    def __init__(self) -> None:
        self._results: dict[str, object] = {}
        self._locks = KeyedLocks()

    def get(self, key: str, read: Callable[[], Fact]) -> Fact:
        """Return the result of the first `read` for this key, or raise its error."""
        with self._locks[key]:
            if key not in self._results:
                try:
                    self._results[key] = read()
                except Failed as error:
                    self._results[key] = error
        if isinstance(result := self._results[key], Failed):
            raise result
        return cast(Fact, result)

    def forget(self, key: str) -> None:
        """Make the next `get` for this key read again."""
        self._results.pop(key, None)
