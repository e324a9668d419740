"""Runs homelab's commands against the emulator."""

from __future__ import annotations

import io
import logging
import os
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest

from crash.processes import KILLED, Tool
from pvelab.lab import Lab
from support.clock import SteppingClock
from support.commands import commands
from support.output import Text
from support.quiet_ssh import asking_ssh_once
from support.scenarios.interruptions import Killer, killers
from support.terminal import Screen, terminal

WIRES = ("api", "ssh")
over_api_and_ssh = pytest.mark.parametrize("via", WIRES)
"""For a scenario that makes a change in Proxmox that no other does, or that is about the transport."""
with_two_disks_and_one = pytest.mark.parametrize("disks", [2, 1], ids=["two-disks", "one-disk"])
"""For a scenario that differs for VMs of earlier versions, whose k3s data is on the OS disk."""
with_one_disk = pytest.mark.parametrize("disks", [1], ids=["one-disk"])
"""For a scenario about single-disk VMs only, if a fixture sets up its cluster."""
NOTHING: Mapping[str, str] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Run:
    """One run of the tool, as its user sees it."""

    exit_code: int
    out: str
    err: str
    """Without the last line if that names the log, whose name differs from run to run."""
    log: str = ""
    """The path in that line."""
    steps: str = ""
    """The steps that went to the log, one on each line. Empty for a run in another process."""

    def __post_init__(self) -> None:
        if named := re.search(r"^Log: (.*)\n\Z", self.err, re.MULTILINE):
            object.__setattr__(self, "log", named[1])
            object.__setattr__(self, "err", self.err[: named.start()])
        object.__setattr__(self, "out", Text(self.out))
        object.__setattr__(self, "err", Text(self.err))

    @property
    def text(self) -> str:
        return Text(self.out + self.err)


class Homelab:
    """Runs homelab's commands against the emulator, isolated from this machine's environment."""

    def __init__(
        self,
        lab: Lab,
        clock: SteppingClock,
        home: Path,
        capture: pytest.CaptureFixture[str],
        processes: Tool | None = None,
    ) -> None:
        """`processes` is needed for runs that are killed or that use a separate process."""
        self._lab = lab
        self._clock = clock
        self.home = home
        self._capture = capture
        self.processes = processes

    def __call__(self, *arguments: str, **settings: str | None) -> Run:
        """Run homelab with the emulator's .env. A setting of None omits the key."""
        return self.with_file(self._env_file(settings), {}, *arguments)

    def with_file(self, env_file: Path, environment: Mapping[str, str], *arguments: str) -> Run:
        """`python -m homelab.main --env FILE ARGUMENTS` with these variables in the environment."""
        words = ["--env", str(env_file), *arguments]
        return self._run("main", words, environment)

    def at_terminal(self, typed: str, *arguments: str, **settings: str | None) -> Run:
        """Run homelab on a terminal. `typed` has one line for each answer."""
        return self.watched(*arguments, typed=typed, **settings)[0]

    def watched(
        self,
        *arguments: str,
        environment: Mapping[str, str] = NOTHING,
        columns: int = 80,
        typed: str = "",
        **settings: str | None,
    ) -> tuple[Run, Screen]:
        """Like `at_terminal`, but also return the screen. `environment` can set the terminal type."""
        words = ["--env", str(self._env_file(settings)), *arguments]
        with pytest.MonkeyPatch.context() as patch, terminal(typed, patch, columns) as screen:
            run = self._run("main", words, environment)
        return replace(run, err=screen.text), screen

    def without_file(self, environment: Mapping[str, str], *arguments: str, typed: str | None = None) -> Run:
        """Run homelab without a .env. `typed` has the answers for a terminal."""
        if typed is None:
            return self._run("main", arguments, environment)
        with pytest.MonkeyPatch.context() as patch, terminal(typed, patch) as screen:
            run = self._run("main", arguments, environment)
        return replace(run, err=screen.text)

    def elsewhere(self, *arguments: str, **settings: str | None) -> Run:
        """`python -m homelab.main ARGUMENTS` in a process of its own."""
        assert self.processes is not None
        ended = self.processes.run("main", ("--env", str(self._env_file(settings)), *arguments), self.home)
        return Run(ended.exit_code, ended.out, ended.err)

    def delete(
        self,
        *arguments: str,
        answer: str | None = None,
        ask: Callable[[str], str] | None = None,
        **settings: str | None,
    ) -> Run:
        """Run `scripts/delete_vm.py`. The confirmation is `answer`, or the result of `ask`."""
        words = ["--env", str(self._env_file(settings)), *arguments]
        ask = ask if answer is None else lambda _: str(answer)
        return self._run("delete_vm", words, ask=ask)

    def state_folder(self) -> Path:
        """The state directory for the emulated cluster. It does not exist before the first run."""
        return next((file.parent for file in self.home.glob("state/homelab/*/cluster.json")), self.home / "state")

    def _env_file(self, settings: Mapping[str, str | None]) -> Path:
        return self._lab.write_env(self.home / "lab.env", **settings)

    def _run(self, command: str, words: Sequence[str], environment: Mapping[str, str] = NOTHING, **more: Any) -> Run:
        if killers:
            return self._killed(killers[-1], command, words)
        with pytest.MonkeyPatch.context() as patch:
            for name in list(os.environ):
                patch.delenv(name)
            patch.setenv("HOME", str(self.home))
            patch.setenv("PATH", "/usr/bin:/bin")
            patch.setenv("XDG_STATE_HOME", str(self.home / "state"))
            for name, value in environment.items():
                patch.setenv(name, value)
            patch.chdir(self.home)
            if self.processes:
                patch.setattr(subprocess, "run", asking_ssh_once(subprocess.run, self.processes.folder))
            steps = io.StringIO()
            patch.setattr(logging.getLogger("homelab.transcript.steps"), "handlers", [logging.StreamHandler(steps)])
            self._capture.readouterr()
            exit_code = commands()[command](words, clock=self._clock, **more)
        said = self._capture.readouterr()
        return Run(exit_code, said.out, said.err, steps=steps.getvalue())

    def _killed(self, killer: Killer, command: str, words: Sequence[str]) -> Run:
        """A run in a process of its own, to be killed."""
        assert self.processes is not None
        killer.kill = self.processes.kill
        self._lab.on_request(killer.take)
        ended = self.processes.run(command, tuple(words), self.home)
        killer.is_over = True
        assert ended.exit_code == KILLED, ended.text
        return Run(ended.exit_code, ended.out, ended.err)
