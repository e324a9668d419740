"""The emulator in which lives are played, and the computers on which homelab runs there."""

from __future__ import annotations

import io
import os
import shlex
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, chdir, redirect_stderr, redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self
from unittest.mock import patch

import pytest

from crash.arena import Arena
from crash.lives.steps import DAY_S, HOSTS, SCHEDULE_HOST, Shape
from crash.points import Moment, OrdinalKiller
from crash.worlds import WORLD_SPEC
from support.always_on import AlwaysOn
from support.clock import SteppingClock, oversleeping
from support.commands import commands
from support.direct import send_requests_directly
from support.names import numbers_only
from support.quick_start import add_machines
from support.quiet_ssh import asking_ssh_once
from support.scenarios.messages import receiving
from support.terminal import terminal

INTERRUPTED = 130


class Stage(ExitStack):
    """An arena with the shortcuts of the scenarios, and a receiver for notifications. It serves one life at a time."""

    def __enter__(self) -> Self:
        self.transcript: list[str] = []
        """The steps of the last life, with all that homelab printed and sent."""
        self.events: Counter[str] = Counter()
        """How often each thing happened in the last life."""
        self.on_time: Callable[[], None] = lambda: None
        self.callback(os.umask, os.umask(0o077))
        patches = self.enter_context(pytest.MonkeyPatch.context())
        send_requests_directly(patches)
        self.arena = self.enter_context(Arena(replace(WORLD_SPEC, nodes=WORLD_SPEC.nodes[: len(HOSTS)])))
        self.receiver = self.enter_context(receiving())
        self.arena.tool.polls_sparsely = True
        self.arena.tool.start()
        self.arena.clock.subscribe(lambda: self.on_time())
        patches.setattr(socket, "getaddrinfo", numbers_only(socket.getaddrinfo))
        patches.setattr(subprocess, "run", asking_ssh_once(subprocess.run, self.arena.folder))
        self._patches_of_life = self.enter_context(pytest.MonkeyPatch.context())
        return self

    def clear(self, shape: Shape) -> None:
        """Start again with empty hosts, or with the VMs of an earlier script."""
        self.transcript, self.events, self.on_time = [], Counter(), lambda: None
        self._patches_of_life.undo()
        self.arena.tool.schedule_host = ""
        self.arena.clear_faults()
        self.arena.clock.restart()
        if shape.is_joined:
            self.arena.begin("earlier-script", {"servers": shape.layout.server_count, "prefix": "vm"})
        else:
            self.arena.begin("bare")
        self.receiver.taken()

    def add_schedule_host(self) -> AlwaysOn:
        """Prepare SCHEDULE_HOST for `schedule --on`, for the rest of this life."""
        clock = _RunClock(self.arena.clock, 0, str)
        host = add_machines([SCHEDULE_HOST], self.arena.home, clock, self._patches_of_life)[SCHEDULE_HOST]
        self.arena.tool.schedule_host = str(host.folder)
        return host

    def note(self, text: str) -> None:
        """Add an entry to the transcript, with the simulated time of day."""
        hours, seconds = divmod(int(self.arena.clock.now() % DAY_S), 3600)
        self.transcript.append(f"{hours:02}:{seconds // 60:02} {text}")


class _RunClock:
    """The clock of one run. It polls sparsely, and stands still while `event` happens during one of the waits."""

    def __init__(self, clock: SteppingClock, wait_number: int, event: Callable[[], object]) -> None:
        self.now = clock.now
        self._clock, self._waits_left, self._event = clock, wait_number, event
        self._lock = threading.Lock()

    @oversleeping
    def sleep(self, seconds: float) -> None:
        self._clock.sleep(seconds)
        with self._lock:
            self._waits_left -= 1
            if self._waits_left == 0:
                self._event()


@dataclass(frozen=True, slots=True)
class Computer:
    """A home directory and a `.env`. Each method runs a command, and returns its exit code and output."""

    arena: Arena
    home: Path
    env: Path
    environment: Mapping[str, str]
    program: str = "main"

    def run(self, line: str, wait_number: int = 0, event: Callable[[], object] = str) -> tuple[int, str]:
        """Run homelab in this process, which is cheaper. `event` happens during its wait with that number."""
        text = io.StringIO()
        with redirect_stdout(text), redirect_stderr(text):
            return self._call(line, _RunClock(self.arena.clock, wait_number, event)), text.getvalue()

    def run_at_terminal(self, line: str, typed: str) -> tuple[int, str]:
        text = io.StringIO()
        with redirect_stdout(text), pytest.MonkeyPatch.context() as patches, terminal(typed, patches) as screen:
            exit_code = self._call(line, _RunClock(self.arena.clock, 0, str))
        return exit_code, screen.text + text.getvalue()

    def _call(self, line: str, clock: _RunClock) -> int:
        with patch.dict(os.environ, self.environment, clear=True), chdir(self.home):
            exit_code = commands()[self.program](self._words(line), clock=clock)
        if exit_code == INTERRUPTED:  # homelab has caught a Ctrl-C that was meant for the explorer
            raise KeyboardInterrupt
        return exit_code

    def run_apart(self, line: str) -> tuple[int, str]:
        """Run homelab in a process of its own."""
        ended = self.arena.tool.run(self.program, self._words(line), self.home, environment=self.environment)
        return ended.exit_code, ended.text

    def run_until_killed(self, line: str, write_number: int) -> tuple[int, str]:
        """Kill the run before, during or after its write with that number, if it gets that far."""
        moment = list(Moment)[write_number % len(Moment)]
        with self.arena.lab.listening(OrdinalKiller.at(write_number, moment, self.arena.tool.kill).take):
            return self.run_apart(line)

    def _words(self, line: str) -> tuple[str, ...]:
        env_option = () if "HOMELAB_ENV" in self.environment else ("--env", str(self.env))
        return (*env_option, *shlex.split(line))
