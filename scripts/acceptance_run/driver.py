"""Runs homelab's command line for the throwaway cluster."""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import IO, TypeVar

from acceptance_run.log import Log
from acceptance_run.result import note
from acceptance_run.workspace import Workspace
from homelab.context.cluster_lock import LOCK_TTL_S
from homelab.errors import ExitCode, Failed, Locked, run_hint
from homelab.runtime.clock import Clock

Result = TypeVar("Result")
Launch = Callable[[Sequence[str], IO[str], IO[str], IO[str]], int]
"""Runs homelab with these arguments, stdin, stdout and stderr, and returns its exit code."""
RETRY_S = 30


def launch_process(arguments: Sequence[str], stdin: IO[str], stdout: IO[str], stderr: IO[str]) -> int:
    """Run homelab in a process of its own. Ctrl-C asks it to stop, and is raised once it has."""
    command = [sys.executable, "-P", "-u", "-m", "homelab", *arguments]
    # In its own session, it does not get the terminal's Ctrl-C in addition to ours, which would count as a second one.
    process = subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, start_new_session=True)
    try:
        return process.wait()
    except KeyboardInterrupt:
        process.terminate()
        note("Waiting for homelab to finish what it has started. The VMs are deleted after that.")
        process.wait()
        raise
    finally:
        process.kill()
        process.wait()


class CommandFailed(Failed):
    """homelab exited with an error."""


@dataclass(frozen=True)
class Driver:
    """Runs commands with the settings in the workspace, and logs their output."""

    workspace: Workspace
    log: Log
    clock: Clock
    launch: Launch

    def run(self, *arguments: str) -> None:
        """Run a command, after any run of the user's own cluster has ended. Raises Failed."""
        self.when_unlocked(lambda: self._run(arguments, "", self.log.file))

    def ssh(self, vm_name: str, *command: str, stdin: str = "") -> str:
        """Run a command as root in a VM, and return its output. Raises Failed."""
        with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as stdout:
            self._run(["ssh", vm_name, "sudo", "-n", *command], stdin, stdout)
            stdout.seek(0)
            output = stdout.read()
        self.log.file.write(output)
        return output

    def when_unlocked(self, work: Callable[[], Result]) -> Result:
        """Repeat the work while it raises Locked, for as long as the lock of a killed run lasts."""
        for attempt in range(LOCK_TTL_S // RETRY_S + 1):
            try:
                return work()
            except Locked:
                if attempt == 0:
                    note("Waiting for another run of homelab to end.")
                self.clock.sleep(RETRY_S)
        return work()

    def _run(self, arguments: Sequence[str], stdin: str, stdout: IO[str]) -> None:
        command = shlex.join(["homelab", *arguments])
        self.log.begin(command)
        options = ["--env", str(self.workspace.env_file), "--via", self.workspace.via.value]
        with tempfile.TemporaryFile("w+", encoding="utf-8") as typed:
            typed.write(stdin)
            typed.seek(0)
            exit_code = self.launch([*options, *arguments], typed, stdout, self.log.file)
        if exit_code == ExitCode.INTERRUPTED:
            raise KeyboardInterrupt
        if exit_code == ExitCode.LOCKED:
            raise Locked("another run of homelab is in progress", cure="Try again when it has ended.")
        if exit_code != ExitCode.OK:
            output = run_hint("Its output ends with:", *self.log.read_last_lines())
            raise CommandFailed(f"`{command}` exited with {exit_code}", cure=output)
