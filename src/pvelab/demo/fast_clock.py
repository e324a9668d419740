"""The time in the demo's shell and in long scenarios, which the emulator shares with every run of homelab."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

TICK_S = 0.02
"""How often the emulator catches up with the clock, in real seconds."""
STEP_S = 5.0
"""The most time that a sleep skips at once. The stages of a boot could not keep up with longer steps."""
TERMINAL_PAUSE_S = 0.25
"""A countdown polls the keyboard this often, so with this pause it still gives the user time to cancel."""
_DIGITS = 20


class FastClock:
    """Real time, plus the seconds that any process has skipped, which are kept in a file.

    It is both the emulator's SharedClock and homelab's Clock. Each step of a sleep takes up to `pause_s` real seconds.
    """

    def __init__(self, folder: Path, pause_s: float = TICK_S) -> None:
        self.folder = folder
        self._path = folder / "skipped-seconds"
        self._pause_s = pause_s
        self._listeners: list[Callable[[], None]] = []

    def now(self) -> float:
        """Return the Unix time in the lab."""
        with self._open() as file:
            return time.time() + _read_skipped_s(file)

    def sleep(self, seconds: float) -> None:
        """Let time pass quickly. Sleeps that overlap do not add up."""
        deadline = self.now() + seconds
        while (now := self.now()) < deadline:
            time.sleep(min(deadline - now, self._pause_s))
            self._skip_to(min(now + STEP_S, deadline))

    def advance(self, seconds: float) -> None:
        """Skip time at once, and tell the listeners."""
        self._skip_to(self.now() + seconds)
        self.notify()

    def subscribe(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    def notify(self) -> None:
        """Tell the listeners in this process that time has passed."""
        for listener in self._listeners:
            listener()

    @contextmanager
    def ticking(self) -> Iterator[None]:
        """Keep telling the listeners that time has passed, for the length of the block."""
        is_over = Event()

        def tick() -> None:
            while not is_over.wait(TICK_S):
                self.notify()

        thread = Thread(target=tick, daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _skip_to(self, moment: float) -> None:
        with self._open() as file:
            skipped_s = max(_read_skipped_s(file), moment - time.time())
            os.pwrite(file, f"{skipped_s:{_DIGITS}f}".encode(), 0)

    @contextmanager
    def _open(self) -> Iterator[int]:
        """Open the file, and lock it against other processes and threads."""
        file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield file
        finally:
            os.close(file)


def _read_skipped_s(file: int) -> float:
    return float(os.pread(file, _DIGITS, 0) or 0)
