"""Runs steps and prints the result. It goes to stdout, and has only fixed words, times and versions."""

import platform
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from acceptance_run.log import Log
from homelab.errors import ExitCode
from homelab.report.text import count_of
from homelab.runtime import invocation
from homelab.runtime.clock import Clock
from homelab.runtime.durations import format_duration

TITLE_WIDTH = 34


class Skipped(Exception):
    """A step cannot be tried. Its text says why, and becomes part of the result."""


def note(text: str) -> None:
    """Print a line that is not part of the result."""
    with suppress(OSError):  # the cleanup must go on after the terminal was closed
        sys.stderr.write(f"{text}\n")


@dataclass
class StepRunner:
    """Prints a line for each step when it ends."""

    clock: Clock
    log: Log
    errors: dict[str, BaseException] = field(default_factory=dict)
    """What ended a step early, by its title."""

    @property
    def exit_code(self) -> ExitCode:
        if any(isinstance(error, KeyboardInterrupt) for error in self.errors.values()):
            return ExitCode.INTERRUPTED
        return ExitCode.FAILED if self.errors else ExitCode.OK

    def run(self, title: str, step: Callable[[], None]) -> bool:
        """Run a step, and return whether the next one can follow."""
        started_at = self.clock.now()
        reason = ""
        try:
            step()
            status = "ok"
        except Skipped as skipped:
            status = "skipped"
            reason = str(skipped)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - the VMs are deleted even after a bug
            status = "interrupted" if isinstance(error, KeyboardInterrupt) else "FAILED"
            self.errors[title] = error
            traceback.print_exception(error, file=self.log.file)
        duration = format_duration(self.clock.now() - started_at)
        self._say(f"{title:{TITLE_WIDTH}}  {status:11}  {reason or duration}")
        return title not in self.errors

    def conclude(self, versions: Mapping[str, str], duration_s: float, warning_count: int) -> None:
        """Print the versions and the verdict."""
        system = f"{platform.system()} {platform.machine()}, Python {platform.python_version()}"
        self._say("")
        for name, version in {"homelab": f"{invocation.version()} ({system})", **versions}.items():
            self._say(f"{name:8} {version}")
        self._say("")
        duration = format_duration(duration_s)
        if not self.errors:
            remark = f", with {count_of(warning_count, 'warning')} from homelab" if warning_count else ""
            self._say(f"Passed in {duration}{remark}.")
            return
        title, error = next(iter(self.errors.items()))
        verdict = "Interrupted" if isinstance(error, KeyboardInterrupt) else "Failed"
        self._say(f'{verdict} after {duration}, in the step "{title}".')

    def _say(self, line: str) -> None:
        self.log.file.write(f"{line}\n")
        with suppress(OSError):
            sys.stdout.write(f"{line}\n")
            sys.stdout.flush()
