"""The crash points of a run: before, during and after each write."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum

from pvelab.lab import Action, Arrival

SHOWN = 100
_BEFORE_COMMAND = re.compile(r"(?:sudo(?: -\S+)* |env |\w+=\S* )*")
_OWN_NAMES: Sequence[tuple[re.Pattern[str], str]] = (
    (re.compile(r"\.\w{8}\.part"), ".*.part"),
    (re.compile(r"(/tmp/\.?[a-z-]+)\.\w{6,}"), r"\1.*"),
    (re.compile(r" --digest \w+"), ""),
    (re.compile(r" --(comment|description) '[^']*'"), r" --\1 ..."),
    (re.compile(r"(k3s token delete) \w+"), r"\1 *"),
    (re.compile(r"(backup-by-homelab-\S+-)\d+"), r"\1*"),
    (re.compile(r"(--suffix=\.homelab-)\S+"), r"\1*"),
    (re.compile(r"(homelab/(?:stopped|cordoned)=)\S+"), r"\1*"),
    (re.compile(r"(db\.before-)\S+"), r"\1*"),
    (re.compile(r"127\.\d+\.\d+\.\d+"), "ADDRESS"),
)
"""What differs from run to run."""
_STARTS_TASK = re.compile(
    r"(POST /nodes/[^/]+/qemu|DELETE /nodes/[^/]+/qemu/\d+|PUT /nodes/.*/resize|POST /nodes/.*/(config|status/\w+)"
    r"|POST /nodes/.*/(download-url|migrate|upload))"
)
_KIND_WORDS = re.compile(r"(?<![\w/.-])[a-z]\w+(?![\w/.])")
"""Words that are neither options nor paths nor numbers."""
_TAKES_NO_TIME = re.compile(r"(mkdir|find|mv|rm|mktemp|systemctl|touch|chmod|ln)\b")


class Moment(Enum):
    """The time of the kill, relative to the write."""

    BEFORE = "before"
    AFTER = "after"
    DURING = "during"


@dataclass(frozen=True, slots=True, order=True)
class Write:
    """Identifies a write as the `number`th identical one on a machine."""

    machine: str
    what: str
    number: int = 1

    def __str__(self) -> str:
        return f"{self.machine} {self.what} #{self.number}"

    @property
    def kind(self) -> str:
        """The method and path, or the start of the command, regardless of machine and VM."""
        if self._is_api:
            return re.sub(r"(?<=/nodes/)[^/]+|(?<=/storage/)[^/]+|(?<=/qemu/)\d+", "*", self.what)
        return " ".join(_KIND_WORDS.findall(self.what)[:3])

    @property
    def is_on_proxmox(self) -> bool:
        """Whether the write goes to Proxmox, the only target that has two transports."""
        return self._is_api or self.what.split()[0] in ("qm", "pvesh", "pvesm") or "/lib/vz" in self.what

    @property
    def comes_by_the_clock(self) -> bool:
        """Does it depend on timing? Only a long run renews its lock, and only a k3s that is not up yet is started."""
        return self.what.startswith(("PUT /pools", "pvesh set /pools", "systemctl start --no-block k3s"))

    @property
    def _is_api(self) -> bool:
        return self.what.split()[0] in ("POST", "PUT", "DELETE")

    @property
    def moments(self) -> Iterator[Moment]:
        """The moments at which a kill has distinct effects."""
        yield from (Moment.BEFORE, Moment.AFTER)
        if _STARTS_TASK.fullmatch(self.what) if self._is_api else not _TAKES_NO_TIME.match(self.what):
            yield Moment.DURING


@dataclass(frozen=True, slots=True)
class CrashPoint:
    """One moment of one write."""

    write: Write
    moment: Moment

    def __str__(self) -> str:
        return f"{self.moment.value} {self.write}"


def what_is_written(arrival: Arrival) -> str:
    """Describe a write in one line that is the same in every run."""
    if arrival.method:
        return f"{arrival.method} {arrival.path}"
    return without_varying_names(without_prefix(" ".join(arrival.command_line.split())))[:SHOWN]


def without_varying_names(line: str) -> str:
    """Return a command line with placeholders for whatever differs from run to run."""
    for pattern, name in _OWN_NAMES:
        line = pattern.sub(name, line)
    return line


def without_prefix(command_line: str) -> str:
    """A command line without sudo and variables before the command."""
    return _BEFORE_COMMAND.sub("", command_line, count=1)


@dataclass(slots=True)
class Recorder:
    """Records every write of a run without affecting it."""

    writes: list[Write] = field(default_factory=list)
    _seen: Counter[tuple[str, str]] = field(default_factory=Counter)

    def take(self, arrival: Arrival) -> Action | None:
        """See Lab.on_request."""
        if arrival.is_write:
            key = (arrival.machine, what_is_written(arrival))
            self._seen[key] += 1
            self.writes.append(Write(*key, self._seen[key]))
        return None

    @property
    def points(self) -> list[CrashPoint]:
        """Every moment of every write, in their order."""
        return [CrashPoint(write, moment) for write in self.writes for moment in write.moments]


@dataclass(slots=True)
class Killer:
    """Kills the run at a crash point, and drops any of its requests that arrive later.

    Once `is_over` is set, the requests of the next run pass.
    """

    point: CrashPoint
    kill: Callable[[], None]
    has_killed: bool = False
    is_over: bool = False
    _seen: int = 0
    _is_armed: bool = False

    def take(self, arrival: Arrival) -> Action | None:
        """See Lab.on_request."""
        if self.is_over:
            return None
        if self.has_killed:
            return Action("reset")
        if self._is_armed and "/tasks/" in arrival.path:
            self._end()
            return Action("reset")
        return self._hit(arrival) if self._is_meant(arrival) else None

    def _is_meant(self, arrival: Arrival) -> bool:
        write = self.point.write
        if not arrival.is_write or (arrival.machine, what_is_written(arrival)) != (write.machine, write.what):
            return False
        self._seen += 1
        return self._seen == write.number

    def _hit(self, arrival: Arrival) -> Action | None:
        if self.point.moment is Moment.BEFORE:
            self._end()
            return Action("reset")
        if self.point.moment is Moment.AFTER:
            return Action("reset-after", when_cut=self._end)
        if arrival.method and not arrival.path.endswith("/upload"):
            self._is_armed = True
            return None
        return Action("drop", when_cut=self._end)

    def _end(self) -> None:
        self.has_killed = True
        self.kill()


@dataclass(slots=True)
class OrdinalKiller(Killer):
    """Kills the run at the write with a given number, whatever that write is."""

    writes_left: int = 0

    @classmethod
    def at(cls, number: int, moment: Moment, kill: Callable[[], None]) -> OrdinalKiller:
        """The first write has the number 1, so 0 never kills."""
        return cls(CrashPoint(Write("", "", number), moment), kill, writes_left=number)

    def _is_meant(self, arrival: Arrival) -> bool:
        self.writes_left -= arrival.is_write
        return arrival.is_write and self.writes_left == 0
