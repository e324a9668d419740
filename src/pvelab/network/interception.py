"""Selects the API or SSH requests that a fault affects, by number or by kind."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Protocol

from pvelab.network.machines import Machine
from pvelab.network.writes import is_api_write, is_command_write
from pvelab.proxmox.state import Action

ALL = "all"
_BEFORE_COMMAND = re.compile(r"(?:sudo(?: -\S+)* |env (?:\w+=\S* )*|\w+=\S* |exec )*")


@dataclass(frozen=True, slots=True)
class Arrival:
    """A request as it comes in: to the API with method, path (without /api2/json) and parameters, or a command line."""

    machine: str
    method: str = ""
    path: str = ""
    command_line: str = ""
    params: Mapping[str, str] = field(default_factory=dict, compare=False)

    @property
    def wire(self) -> str:
        """api or ssh."""
        return "api" if self.method else "ssh"

    @property
    def is_write(self) -> bool:
        """Does it change anything?"""
        return is_api_write(self.method, self.path) if self.method else is_command_write(self.command_line)


@dataclass(frozen=True, slots=True)
class Aim:
    """A filter for requests, by target and content.

    `method` and `path` select API requests: * matches one path segment, and ** any number. `command` selects SSH
    commands by their first words, ignoring prefixes such as sudo, and * matches anything. `number` selects the nth
    match, counted from 1. With 0, all matches are selected, or the first `times` of them.
    """

    machine: str = ALL
    wire: str = ALL
    method: str = ""
    path: str = ""
    command: str = ""
    only_writes: bool = False
    number: int = 0
    times: int = 0

    def fits(self, arrival: Arrival) -> bool:
        """Return whether the request matches."""
        return (
            self.machine in (ALL, arrival.machine)
            and self.wire in (ALL, arrival.wire)
            and (self._fits_api(arrival) if arrival.method else self._fits_ssh(arrival))
            and (arrival.is_write or not self.only_writes)
        )

    def _fits_api(self, arrival: Arrival) -> bool:
        if self.command and not (self.method or self.path):
            return False
        return self.method.upper() in ("", arrival.method) and (
            not self.path or path_pattern(self.path).fullmatch(arrival.path) is not None
        )

    def _fits_ssh(self, arrival: Arrival) -> bool:
        if not self.command:
            return not (self.method or self.path)
        line = _BEFORE_COMMAND.sub("", arrival.command_line, count=1)
        return fnmatchcase(line, self.command) or fnmatchcase(line, f"{self.command} *")


@dataclass(slots=True, eq=False)
class Trap:
    """A fault that waits for matching requests. `spring` chooses the action for each."""

    aim: Aim
    spring: Callable[[Arrival], Action]
    fitting: int = 0
    sprung: int = 0

    def take(self, arrival: Arrival) -> Action | None:
        """Return the action for a request, if the fault applies to it."""
        if not self.aim.fits(arrival):
            return None
        self.fitting += 1
        is_due = self.fitting == self.aim.number if self.aim.number else True
        if not is_due or (self.aim.times and self.sprung >= self.aim.times):
            return None
        self.sprung += 1
        return self.spring(arrival)


class Waiting(Protocol):
    """Anything that can intercept requests."""

    def take(self, arrival: Arrival) -> Action | None:
        """Return the action for a request, or None to leave it alone."""
        ...


Listener = Callable[[Arrival], Action | None]


@dataclass(slots=True)
class Traps:
    """All active traps. The first one that applies decides, but the others still count the request.

    `listeners` are the callbacks of tests. They run one at a time in a thread, and may use the emulator.
    """

    waiting: list[Waiting] = field(default_factory=list)
    listeners: list[Listener] = field(default_factory=list)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def on_api(self, node: str, method: str, path: str, params: Mapping[str, str]) -> Action | None:
        """Intercept a request to a node's API."""
        return await self._find_triggered(Arrival(node, method, path, params=dict(params)))

    async def on_ssh(self, machine: Machine, user: str, command_line: str) -> Action | None:
        """Intercept a command line on any machine."""
        del user
        return await self._find_triggered(Arrival(machine.hostname, command_line=command_line))

    def clear(self) -> None:
        """Remove all traps and listeners."""
        self.waiting.clear()
        self.listeners.clear()

    async def _find_triggered(self, arrival: Arrival) -> Action | None:
        taken = [trap.take(arrival) for trap in self.waiting]
        if self.listeners:
            async with self._turn:
                taken += [await asyncio.to_thread(listener, arrival) for listener in list(self.listeners)]
        return next((action for action in taken if action), None)


def path_pattern(glob: str) -> re.Pattern[str]:
    """A path with * for one part and ** for any number of them."""
    parts = re.split(r"(\*\*|\*)", glob)
    meanings = {"**": ".*", "*": "[^/]+"}
    return re.compile("".join(meanings.get(part, re.escape(part)) for part in parts))
