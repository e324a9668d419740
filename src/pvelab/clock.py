"""Simulated time, which is either scaled real time or a clock shared with the program under test."""

from __future__ import annotations

import asyncio
import heapq
import inspect
import itertools
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Protocol

Callback = Callable[[], Awaitable[None] | None]
in_background: ContextVar[bool] = ContextVar("in_background", default=False)
"""Set in background tasks, whose sleeps do not advance the clock but wait until it has advanced."""


class SharedClock(Protocol):
    """A clock that advances only during waits. A test passes the same one to the emulator and to homelab."""

    def now(self) -> float: ...

    def advance(self, seconds: float) -> None: ...

    def subscribe(self, listener: Callable[[], None]) -> None: ...


class LabClock:
    """Runs scheduled events, such as a boot stage or the end of a task, on the emulator's event loop.

    In real time, delays are multiplied by `pace`: at 0.01, a boot of 20 s takes 0.2 s. With a shared clock, delays are
    not scaled, and time advances whenever anything waits. Between `rewind` and `catch_up`, while a seed builds its
    state in the past, only `sleep` advances the time, and it returns at once.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shared: SharedClock | None = None, pace: float = 1.0) -> None:
        self._loop = loop
        self._shared = shared
        self._pace = pace
        self._planned: list[tuple[float, int, Callback]] = []
        self._order = itertools.count()
        self._thread = threading.get_ident()
        self._running: set[asyncio.Task[None]] = set()
        self._handles: set[asyncio.TimerHandle] = set()
        self._is_in_past = False
        self.failures: list[Exception] = []
        """The exceptions from callbacks, which are bugs in the emulator."""
        self.behind_s = 0.0
        """How far the clock is in the past, or 0 in the present."""
        self.settled: Callable[[], Awaitable[None]] | None = None
        """Waits for work that takes real time even with a shared clock."""
        self.timer: Callable[[float], Future[None]] | None = None
        """Set by a benchmark that moves the shared time itself, so that delays overlap. It also times `take`."""
        if shared:
            shared.subscribe(self._moved_elsewhere)

    def now(self) -> float:
        """Unix time in seconds."""
        present = self._shared.now() if self._shared else time.time()
        return present - self.behind_s

    def after(self, delay_s: float, callback: Callback) -> None:
        """Run a plain or async callback on the event loop after `delay_s` simulated seconds."""
        if self._shared or self._is_in_past:
            heapq.heappush(self._planned, (self.now() + delay_s, next(self._order), callback))
        else:
            self._call_later(delay_s * self._pace, callback)

    async def sleep(self, delay_s: float) -> None:
        """Wait in simulated time, within a request or command."""
        if in_background.get():
            passed = asyncio.Event()
            self.after(delay_s, passed.set)
            await passed.wait()
            return
        if self._is_in_past:
            self.behind_s -= delay_s
        elif self.timer:
            await asyncio.wrap_future(self.timer(delay_s))
        elif self._shared:
            self._shared.advance(delay_s)
        else:
            await asyncio.sleep(delay_s * self._pace)
            return
        await self.run_due()
        await asyncio.sleep(0)

    async def take(self, seconds: float) -> None:
        """Spend the time that a real machine needs, but only at the real pace or with a `timer`. Tests skip it."""
        if self.timer:
            await self.sleep(seconds)
        elif self._pace >= 1 and not (self._shared or self._is_in_past):
            await asyncio.sleep(seconds)

    def rewind(self, seconds: float) -> None:
        """Move this far into the past. No event may be scheduled yet."""
        self._is_in_past, self.behind_s = True, seconds

    def skip_to(self, behind_s: float) -> None:
        """Jump forward to this long ago, unless that time has passed. Events keep their remaining delays."""
        skipped_s = max(self.behind_s - behind_s, 0.0)
        self._planned = [(due + skipped_s, order, callback) for due, order, callback in self._planned]
        self.behind_s -= skipped_s

    def catch_up(self) -> None:
        """Return to the present. Scheduled events keep their remaining delays."""
        planned, past = self._planned, self.now()
        self._planned, self._is_in_past, self.behind_s = [], False, 0.0
        for due, _, callback in sorted(planned):
            self.after(due - past, callback)

    async def run_due(self) -> None:
        """Run all events that are due, in chronological order."""
        while self._planned and self._planned[0][0] <= self.now():
            await self._call(heapq.heappop(self._planned)[2])

    def forget(self) -> None:
        """Cancel all scheduled and running events, for a reset."""
        self._planned.clear()
        self._is_in_past, self.behind_s = False, 0.0
        for handle in self._handles:
            handle.cancel()
        for task in self._running:
            task.cancel()
        self._handles.clear()

    def _call_later(self, delay_s: float, callback: Callback) -> None:
        def start() -> None:
            self._handles.discard(handle)
            self._start(callback)

        handle = self._loop.call_later(delay_s, start)
        self._handles.add(handle)

    def _start(self, callback: Callback) -> None:
        task = self._loop.create_task(self._call(callback))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _call(self, callback: Callback) -> None:
        try:
            result = callback()
            if inspect.isawaitable(result):
                await result
        except Exception as failure:
            self.failures.append(failure)
            raise

    def _moved_elsewhere(self) -> None:
        if threading.get_ident() != self._thread and self._loop.is_running():
            asyncio.run_coroutine_threadsafe(self._catch_up_with_others(), self._loop).result(timeout=30)

    async def _catch_up_with_others(self) -> None:
        """Run the due events and open their sockets before the thread that advanced the clock continues."""
        await self.run_due()
        if self.settled:
            await self.settled()
