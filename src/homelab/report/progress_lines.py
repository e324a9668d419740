"""The phases and tasks of a command, and the lines that show them. Pure. Times are in seconds."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from textwrap import wrap

from homelab.report.terminal import ELLIPSIS, display_width, truncate
from homelab.report.text import Row, name_or_count
from homelab.report.wrapping import MIN_TEXT_COLUMNS, wrap_line
from homelab.runtime.clock import Timer
from homelab.runtime.durations import format_duration

TIME_COLUMN = 79
"""Where times end on a wide terminal, so that they stay close to their text."""
GAP = "  "
MAX_TASK_LINES = 3


@dataclass(slots=True, eq=False)
class Phase:
    """A part of a command that leaves one line on the screen."""

    running: str
    """Such as `Creating 3 VMs`."""
    finished: str
    """Such as `Created 3 VMs`."""
    nodes: Collection[str] = ()
    """The labels of the VMs whose failure is a failure of the phase. If empty, any failure is."""
    counter: str = ""
    """Such as `[1/3] `."""
    started_at: float = 0.0
    failed_nodes: set[str] = field(default_factory=set)
    has_failed: bool = False

    def fail(self, node: str = "") -> None:
        """Record a failure of one VM, or of the whole phase."""
        if node in self.nodes:
            self.failed_nodes.add(node)
        is_for_other_vm = bool(node and self.nodes) and node not in self.nodes
        if not is_for_other_vm:
            self.has_failed = True

    def describe_end(self, *, is_interrupted: bool) -> str:
        """Return how the phase has ended. Only one that has succeeded is put in the past tense."""
        if not self.has_failed:
            return self.finished
        if is_interrupted:
            return f"{self.running}: interrupted"
        if 0 < len(self.failed_nodes) < len(self.nodes):
            return f"{self.running}: failed for {name_or_count(self.failed_nodes)}"
        return f"{self.running}: failed"


@dataclass(slots=True, eq=False)
class Task:
    """The work on one VM, or on all if `node` is empty. It is on the screen only while it runs."""

    node: str
    title: str
    started_at: float
    reminded_at: float
    step: str = ""
    timers: list[Timer] = field(default_factory=list)
    """The waits in progress. The last one is the innermost."""

    @property
    def text(self) -> str:
        """Return what is happening, or "" if there is nothing to show yet."""
        step = next((timer.step for timer in reversed(self.timers) if timer.step), self.step)
        return ": ".join(filter(None, (self.title, step))) or ("waiting" if self.timers else "")

    def format_time(self, now: float) -> str:
        """Return how much of the current wait has passed, or otherwise how long the task has run."""
        if not self.timers:
            return format_duration(now - self.started_at)
        timer = self.timers[-1]
        elapsed = format_duration(min(now - timer.started_at, timer.limit_s))
        return f"{elapsed} of {'' if timer.is_fixed else 'at most '}{format_duration(timer.limit_s)}"


LiveLine = tuple[str, str, str]
"""A phase's counter or a task's node, the text, and the time."""


def render_end(phase: Phase, text: str, time: str, columns: int) -> list[Row]:
    """Return the lines that stay on a terminal when a phase has ended. Long text is wrapped."""
    indent = " " * len(phase.counter)
    lines = wrap_line(indent, text, min(columns, TIME_COLUMN) - len(GAP + time), indent or GAP)
    first, *rest = (line.removeprefix(indent) for line in lines)
    style = "bold red" if phase.has_failed else "green"
    return [_align(phase.counter, first, style, time, columns), *(((indent + line, style),) for line in rest)]


def render_live(phases: Sequence[LiveLine], tasks: Sequence[LiveLine], columns: int, height: int) -> list[Row]:
    """Return the running phases with the tasks below them, in at most `height` lines of `columns` columns."""
    rows = [row for phase in phases for row in _fit(phase, "bold", columns, 1)]

    indent = (" " * len(phases[0][0]) or GAP) if phases else ""  # the width of the first phase's counter, if it has one
    room = height - len(rows)
    shown = tasks if len(tasks) <= room else tasks[: max(room - 1, 0)]  # one line is needed to count the others
    width = max((len(node) for node, _, _ in shown), default=0)
    for node, text, time in shown:
        prefix = f"{indent}{node:<{width}}{GAP}" if node else indent
        rows += _fit((prefix, text, time), "", columns, min(room // len(tasks) or 1, MAX_TASK_LINES))

    if len(shown) < len(tasks):
        rows.append(((truncate(f"{indent}and {len(tasks) - len(shown)} more", columns), "dim"),))
    return rows[:height]


def _fit(line: LiveLine, style: str, columns: int, max_lines: int) -> list[Row]:
    """Return the line as at most `max_lines` rows that fit. A row that the terminal wraps could not be redrawn."""
    prefix, text, time = line
    room = columns - display_width(prefix + GAP + time)
    if room < MIN_TEXT_COLUMNS:  # the time goes below the text
        narrow = (prefix + text, " " * len(prefix) + time)
        return [((truncate(part, columns), style),) for part in narrow[:max_lines]]

    lines = wrap(text, room, max_lines=max_lines, placeholder=ELLIPSIS, break_on_hyphens=False) or [""]
    first, *rest = (truncate(part, room) for part in lines)
    return [_align(prefix, first, style, time, columns), *(((" " * len(prefix) + part, style),) for part in rest)]


def _align(prefix: str, text: str, style: str, time: str, columns: int) -> Row:
    """Return a row with the time aligned at its right end."""
    padding = " " * max(min(columns, TIME_COLUMN) - display_width(prefix + text + time), len(GAP))
    return (prefix, "dim"), (text, style), (padding, ""), (time, "dim")
