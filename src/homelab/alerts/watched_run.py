"""Postpones the watcher's alarm during a scheduled run, which may take an hour, and at its end."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from homelab.alerts import watcher
from homelab.context import Context
from homelab.model.history import HOUR_S
from homelab.runtime.clock import Clock, start_thread

CHECK_EVERY_S = 20.0
LONGEST_BLOCK_S = 3 * HOUR_S
"""It is longer than the timeout of any transfer. A run that hangs for good must not keep the alarm quiet."""


class WatchedRun:
    """The clock of a scheduled run. A run that waits on it is at work, and so postpones the alarm."""

    def __init__(self, clock: Clock, interval_minutes: int) -> None:
        self._clock = clock
        self._interval_minutes = interval_minutes
        self._context: Context | None = None
        self._began_at = clock.now()
        self._checked_at = self._began_at
        self._lock = threading.Lock()

    def now(self) -> float:
        return self._clock.now()

    def sleep(self, seconds: float) -> None:
        self._clock.sleep(seconds)
        self._check()

    @contextmanager
    def postponing(self, context: Context) -> Iterator[None]:
        """Postpone the alarm inside the block, and when it ends or fails. Only then does the run know of a new stop."""
        self._context = context
        has_ended = threading.Event()
        start_thread(lambda: self._check_while_blocked(has_ended), "watcher")
        try:
            yield
        except Exception:  # after Ctrl-C or SIGTERM, the run ends at once
            self._finish(context)
            raise
        else:
            self._finish(context)
        finally:
            self._context = None
            has_ended.set()

    def _check_while_blocked(self, has_ended: threading.Event) -> None:
        """Cover the transfers and remote commands, during which the run does not wait on its clock."""
        while not has_ended.wait(CHECK_EVERY_S) and self.now() - self._began_at < LONGEST_BLOCK_S:
            self._check()

    def _check(self) -> None:
        """Postpone the alarm if that may be due, unless another thread is doing so."""
        if abs(self.now() - self._checked_at) < CHECK_EVERY_S or not self._lock.acquire(blocking=False):
            return
        try:
            self._checked_at = self.now()
            if context := self._context:
                watcher.postpone(context, self._interval_minutes)
        finally:
            self._lock.release()

    def _finish(self, context: Context) -> None:
        with self._lock:
            watcher.postpone(context, self._interval_minutes)
