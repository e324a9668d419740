"""Shows each node's current step and elapsed time: redrawn in place on a terminal, otherwise line by line.

On a terminal, each finished step stays on the screen with its duration.
"""

import re
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from homelab.model import strip_name_prefix
from homelab.runtime import activity
from homelab.runtime.durations import DURATION, format_duration

REFRESH_S = 1.0
REMIND_AFTER_S = 60
WAITING = "waiting for "
NUMBERS = re.compile(rf"{DURATION.pattern}|\d+(?:\.\d+)?")


@dataclass(slots=True, eq=False)
class ProgressStep:
    """The current activity on one node, or on all nodes if `node` is empty. Times are in seconds."""

    node: str
    names: Collection[str]
    """The prefixes to remove from texts, because the line already starts with the node's name."""
    text: str
    """Empty until there is something to show."""
    started_at: float
    printed_at: float
    has_failed: bool = False

    def update(self, text: str, now: float) -> str:
        """Set the text and return the line to print, or an empty string if nothing has changed.

        The elapsed time is reset unless only numbers have changed, as in `34 %`.
        """
        text = strip_name_prefix(text, *self.names)
        if text == self.text:
            return ""
        if self.is_ended_by(text):
            self.started_at = now
        self.text = text
        self.printed_at = now
        return self._with_node(text)

    def is_ended_by(self, text: str) -> bool:
        """Return True if `text` describes another step, and not the same step with other numbers."""
        return NUMBERS.sub("#", strip_name_prefix(text, *self.names)) != NUMBERS.sub("#", self.text)

    def format_finished(self, now: float) -> str:
        """Return the line that stays on the screen when the step has ended, or '' if there is nothing to show."""
        if not (self.node and self.text):
            return ""
        elapsed_s = now - self.started_at
        if self.text.startswith(WAITING) and elapsed_s < 1 and not self.has_failed:
            return ""  # there was nothing to wait for
        remarks = ("failed" if self.has_failed else "", format_duration(elapsed_s) if elapsed_s >= 1 else "")
        remark = " after ".join(filter(None, remarks))
        line = self._with_node(" ".join(self.text.split()))
        return f"{line} ({remark})" if remark else line

    def reminder(self, now: float) -> str:
        """Return a reminder if nothing was printed for REMIND_AFTER_S, and mark it as printed. Otherwise return ''."""
        if not self.text or now - self.printed_at < REMIND_AFTER_S:
            return ""
        self.printed_at = now
        return self._with_node(f"{self.text}, {format_duration((now - self.started_at) // 60 * 60)} so far")

    def _with_node(self, text: str) -> str:
        return f"{self.node}: {text}" if self.node else text


def render_lines(steps: Sequence[ProgressStep], now: float) -> list[str]:
    """Return a line with the node, elapsed time and text of each step that has a text."""
    shown = [step for step in steps if step.text]
    width = max((len(step.node) for step in shown), default=0)
    return [
        f"{step.node:<{width}}  {format_duration(now - step.started_at):>7}  {' '.join(step.text.split())}"
        for step in shown
    ]


def _no_time() -> float:
    return 0.0


_CURRENT: ContextVar[ProgressStep | None] = ContextVar("current", default=None)
"""The step of the current thread. Threads started by clock.start_thread inherit it."""


@dataclass(slots=True)
class ProgressTracker:
    """The steps of one run. Thread-safe."""

    print_line: Callable[[str], None]
    """Prints a line that stays on the screen."""
    draw: Callable[[Sequence[str]], None]
    """Replaces the lines that are redrawn in place."""
    _steps: list[ProgressStep] = field(default_factory=list)
    _now: Callable[[], float] = _no_time
    _started_at: float = 0.0
    _is_drawing: bool = False
    _is_reminding: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def shown(self, *, is_drawn: bool) -> Iterator[None]:
        """Show the steps inside the block, or until `stop`: drawn in place, or as reminders."""
        self._is_drawing = is_drawn
        self._is_reminding = not is_drawn
        stop_event = threading.Event()

        def refresh_regularly() -> None:
            while not stop_event.wait(REFRESH_S):
                self.refresh()

        threading.Thread(target=refresh_regularly, daemon=True).start()
        try:
            yield
        finally:
            stop_event.set()
            self.stop()

    def refresh(self) -> None:
        """Redraw all steps, or print the reminders that are due."""
        with self._lock:
            now = self._now()
            if self._is_drawing:
                self.draw(render_lines(self._steps, now))
            reminders = [step.reminder(now) for step in self._steps] if self._is_reminding else []
        for text in filter(None, reminders):
            self.print_line(text)

    def stop(self) -> None:
        """Remove the drawn lines, and print no more reminders."""
        with self._lock:
            if self._is_drawing:
                self.draw(())
            self._is_drawing = self._is_reminding = False

    @contextmanager
    def started(self, node: str, names: Collection[str], text: str) -> Iterator[ProgressStep]:
        """Start a step. Calls of `update` inside the block change it, including those from threads started there."""
        step = ProgressStep(node, {node, *names}, text, self._now(), self._now())
        with self._lock:
            self._steps.append(step)
        token = _CURRENT.set(step)
        self.refresh()
        try:
            yield step
        except BaseException:
            step.has_failed = True
            raise
        finally:
            _CURRENT.reset(token)
            self._finish(step)

    def _finish(self, step: ProgressStep) -> None:
        """Remove the step from the drawn lines, and leave it on the screen with its duration."""
        with self._lock:
            self._steps.remove(step)
        self.refresh()
        if self._is_drawing and (line := step.format_finished(self._now())):
            self.print_line(line)

    def update(self, text: str) -> None:
        """Set the text of the current thread's step, or print it if the thread is not working on a single node."""
        step = _CURRENT.get()
        if step is None or not step.node:
            is_wait = text.partition(": ")[2].startswith(WAITING)
            if is_wait and step is not None and self._is_drawing:  # the step's drawn line shows that time passes
                activity.transcript.info("%s", text)
            else:
                self.print_line(text)
            return
        now = self._now()
        finished_line = step.format_finished(now) if step.is_ended_by(text) else ""
        line = step.update(text, now)
        if self._is_drawing:
            if line:
                activity.transcript.info("%s", line)
            self.refresh()
            line = finished_line
        if line:
            self.print_line(line)

    @property
    def elapsed_s(self) -> float:
        """Return the time since `start_clock`."""
        return self._now() - self._started_at

    def start_clock(self, now: Callable[[], float]) -> None:
        """Measure time with `now`, which returns seconds. The first call marks the start of the command."""
        if self._now is _no_time:
            self._started_at = now()
        self._now = now

    def unfinished(self) -> list[str]:
        """Return the nodes whose steps are not done."""
        with self._lock:
            return [step.node for step in self._steps if step.node]
