"""The schedule of an emulated host. Such a host cannot run Python, so its schedule runs on this machine.

The owner's commands send their usual requests over SSH, and those for the schedule's directory run in a temporary
account. Only the installation is replaced: it would download libraries, so the schedule uses the demo's own homelab.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from pvelab.demo.stage import BOLD, COMMAND_TIMEOUT_S, CheckFailed, Stage, base_variables, show
from pvelab.lab import Action, Arrival
from pvelab.workstation.account import add_program, make_account

DIRECTORY = re.compile(r"\.local/share/homelab-schedule-\w+")
"""Matches `.local/share/homelab-schedule-3f9a01c2`, which each request to the schedule names."""
CRON_OPTIONS = ("--cron", "--every", "2")


class ScheduleHost:
    """The home directory and the crontab of root on one host. They are in a directory of the stage."""

    def __init__(self, stage: Stage, name: str) -> None:
        self.name = name
        self._stage = stage
        folder = stage.folder / "hosts" / name
        self._folder = folder
        self._account = make_account(folder)
        self._home = Path(self._account["HOME"])
        self._running: set[subprocess.Popen[bytes]] = set()
        add_program(folder, "python3", f'exec {shlex.quote(sys.executable)} "$@"')
        add_program(folder, "sync", "exit 0")  # the real one would wait for this machine's disks

    @property
    def has_schedule(self) -> bool:
        """Whether homelab has completed its line in the crontab."""
        return shlex.join(CRON_OPTIONS).encode() in self._run(["crontab", "-l"]).stdout

    def take(self, arrival: Arrival) -> Action | None:
        """Return the action that runs a request here, or None if it is not for this host's schedule."""
        if arrival.machine != self.name or not DIRECTORY.search(arrival.command_line):
            return None
        return Action("delegated", delegate=partial(self._answer, shlex.split(arrival.command_line)))

    def run_schedule(self) -> None:
        """Start one scheduled run, as cron would, and show its output. Raises CheckFailed."""
        show(f"\n{self.name}$ homelab {shlex.join(CRON_OPTIONS)}", BOLD)
        (script,) = self._home.glob(".local/share/*/homelab")
        ended = self._run([str(script), *CRON_OPTIONS])
        if output := (ended.stdout + ended.stderr).decode().rstrip():
            show(output)
        if ended.returncode:
            raise CheckFailed("the exit code of the scheduled run should be 0")

    def remove(self) -> None:
        """End the commands that are still running, which must not outlive the emulator, and delete the files."""
        for process in list(self._running):
            process.kill()
            process.wait()
        shutil.rmtree(self._folder)

    def _answer(self, words: Sequence[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
        match words:
            case ["python3", *_, "install", directory]:
                self._install(self._home / directory)
                return subprocess.CompletedProcess(words, 0, b"", b"")
            case [script, "schedule", *_]:
                self._begin_crontab(self._home / script)
        return self._run(words, stdin)

    def _install(self, directory: Path) -> None:
        """Write the script that starts the schedule. As at home, a new one is on trial at first."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        script = directory / "homelab.trial"
        script.write_text(f'#!/bin/sh\nexec {shlex.join(self._stage.program)} --installed-as "$0" "$@"\n')
        script.chmod(0o700)

    def _begin_crontab(self, script: Path) -> None:
        """Write a line for `homelab schedule` to complete. On a Mac, it would otherwise turn to the real launchd."""
        line = shlex.join([str(script), "--env", str(script.with_name("homelab.env")), "--cron"])
        self._run(["crontab", "-"], f"*/2 * * * * {line} # homelab schedule\n".encode())

    def _run(self, words: Sequence[str], stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command as the host's shell would, so that a missing program gives exit code 127."""
        variables = base_variables() | self._account | self._stage.time_zone | {"TMPDIR": str(self._stage.folder)}
        command = ["/bin/sh", "-c", 'exec "$@"', "sh", *words]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=self._home, env=variables, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            self._running.add(process)
            try:
                out, err = process.communicate(stdin, COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise CheckFailed(f"the schedule did not finish within {COMMAND_TIMEOUT_S} s") from None
            finally:
                process.kill()
                self._running.discard(process)
        return subprocess.CompletedProcess(words, process.returncode, out, err)


@contextmanager
def hosting_schedule(stage: Stage, name: str) -> Iterator[ScheduleHost]:
    """Let `schedule --on NAME` work for the length of the block, and then delete its files. The stage needs a clock."""
    host = ScheduleHost(stage, name)
    try:
        with stage.lab.listening(host.take):
            yield host
    finally:
        host.remove()
