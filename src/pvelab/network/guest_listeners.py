"""Opens and closes the listeners of guests. Requests for one address are carried out in order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from pvelab.network.listener import Listener

PATIENCE_S = 1.0
"""Real seconds for which time stands still while listeners are being opened."""


@dataclass(slots=True)
class GuestListeners:
    """A machine's listener may still be closing when the next machine at its address opens one."""

    _locks: dict[tuple[str, int], asyncio.Lock] = field(default_factory=dict)
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _opening: set[asyncio.Task[None]] = field(default_factory=set)

    def open(self, listener: Listener, is_wanted: Callable[[], bool], failed: Callable[[OSError], None]) -> None:
        """Open a listener, unless it is no longer needed when its turn comes. An unavailable address is reported."""

        async def work() -> None:
            if is_wanted():
                try:
                    await listener.open()
                except OSError as error:
                    failed(error)

        task = self._begin(listener, work)
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    def close(self, listener: Listener) -> None:
        """Close a listener."""
        self._begin(listener, listener.close)

    def hang(self, listener: Listener) -> None:
        """Make connections to a listener time out."""
        self._begin(listener, listener.hang)

    def stall(self, listener: Listener) -> None:
        """Make a listener accept connections without ever replying."""
        self._begin(listener, listener.stall)

    async def opened(self) -> None:
        """Wait, though not for long, until the listeners that are being opened are open."""
        if self._opening:
            await asyncio.wait(self._opening, timeout=PATIENCE_S)

    async def settled(self) -> None:
        """Wait until every listener is as it was last asked to be."""
        while unfinished := [task for task in self._tasks if not task.done()]:
            await asyncio.gather(*unfinished)

    def _begin(self, listener: Listener, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        lock = self._locks.setdefault((listener.address, listener.port), asyncio.Lock())

        async def in_turn() -> None:
            async with lock:
                await work()

        task = asyncio.get_running_loop().create_task(in_turn())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
