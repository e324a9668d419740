"""Kills `homelab recover` at a step of its journal, which no request would reveal."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from homelab.recovery.wording import word_act
from homelab.state.records import recovery_progress
from pvelab.lab import Action, Arrival
from support.clock import SteppingClock
from support.quick_start import QuickStart


class Point(NamedTuple):
    """The journal has recorded that a step begins (`before`), or is about to record its success (`after`).

    `inside` follows the step's write with that number, and `during` cuts that write off. `end` precedes the summary.
    """

    moment: str
    step: int = 0
    write: int = 0

    def __str__(self) -> str:
        return "-".join(str(part) for part in self if part)


class Killed(BaseException):
    """Unwinds a run that counts as dead."""


class RecoveryKiller:
    """Ends a run in this process as SIGKILL would: no later request, wait or change of a file takes effect."""

    def __init__(self, home: QuickStart, point: Point | None) -> None:
        self.home, self.point = home, point
        self.steps: dict[int, list[str]] = {}
        self.writes: Counter[int] = Counter()
        self.has_killed = False
        self._step = 0
        self._listeners = ExitStack()
        self._files: dict[Path, bytes | None] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        record, record_end, sleep = recovery_progress.record, recovery_progress.record_end, SteppingClock.sleep

        def record_step(journal: Any, progress: Any) -> None:
            if self._step and progress.done == self._step:
                self._reach(Point("after", self._step))
                self._step = 0
            record(journal, progress)
            if progress.begun_at is not None:
                self._step = progress.done + 1
                self.steps[self._step] = word_act(progress.remaining[0]).split()
                self._reach(Point("before", self._step))

        def end(journal: Any) -> None:
            self._reach(Point("end"))
            record_end(journal)

        def sleep_if_alive(clock: SteppingClock, seconds: float) -> None:
            self._require_life()
            sleep(clock, seconds)

        with pytest.MonkeyPatch.context() as patch, self._listeners, suppress(Killed):
            if self.point is None or self.point.moment in ("inside", "during"):
                self._listen()
            patch.setattr(recovery_progress, "record", record_step)
            patch.setattr(recovery_progress, "record_end", end)
            patch.setattr(SteppingClock, "sleep", sleep_if_alive)
            for machine in self.home.machines.values():
                patch.setattr(machine, "before", self._require_life)
            yield
        if self.has_killed:
            self._put_files_back()

    def _listen(self) -> None:
        """Requests are slower from now on, because they have to use a socket."""
        self._listeners.enter_context(self.home.lab.listening(self._take))

    def _take(self, arrival: Arrival) -> Action | None:
        if self.has_killed:
            return Action("reset")
        if not (arrival.is_write and self._step):
            return None
        self.writes[self._step] += 1
        if self.point == Point("inside", self._step, self.writes[self._step]):
            return Action("reset-after", when_cut=self._kill)
        if self.point == Point("during", self._step) and "qmrestore" in arrival.command_line:
            return Action("drop", when_cut=self._kill)
        return None

    def _reach(self, point: Point) -> None:
        if point == self.point:
            self._kill()
            self._listen()
        self._require_life()

    def _require_life(self, *_: object) -> None:
        if self.has_killed:
            raise Killed

    def _kill(self) -> None:
        for path in self.home.folder.rglob("*"):
            with suppress(FileNotFoundError):
                self._files[path] = path.read_bytes() if path.is_file() else None
        self.has_killed = True

    def _put_files_back(self) -> None:
        for path in sorted(set(self.home.folder.rglob("*")) - set(self._files), reverse=True):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        for path, content in self._files.items():
            if content is not None and not (path.exists() and path.read_bytes() == content):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
