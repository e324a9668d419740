"""Asks the user questions."""

import select
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

from homelab.errors import Interrupted
from homelab.report import Report
from homelab.runtime.clock import interruption_fds

YES = ("y", "yes")


@dataclass(frozen=True, slots=True)
class Prompter:
    """Prompts the user on stderr, one question at a time."""

    report: Report
    _prompt_lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def can_prompt(self) -> bool:
        """Check whether the run is interactive: on a terminal, and without --json, --quiet or --cron."""
        if self.report.is_json or self.report.is_quiet or self.report.is_cron:
            return False
        return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))

    def agreed(self, lines: Sequence[str], question: str) -> bool:
        """Print the lines and ask a yes/no question. Any other answer means no, and so does end of input or Ctrl-C."""
        with self._prompt_lock, self.report.hide_steps():
            if select.select(interruption_fds(), [], [], 0)[0]:
                return False
            for line in ("", *lines):
                self.report.note(line)
            sys.stderr.write(f"{question} [y/N] ")
            sys.stderr.flush()
            try:
                return _read_line().strip().lower() in YES
            except (OSError, UnicodeDecodeError):
                return False

    def answer(self, question: str, default: str = "", *, is_hidden: bool = False) -> str:
        """Prompt for a line of text, where an empty one selects the default. Raises Interrupted on EOF or Ctrl-C."""
        with self._prompt_lock, self.report.hide_steps():
            sys.stderr.write(f"{question} [{default}]: " if default else f"{question}: ")
            sys.stderr.flush()
            with _without_echo() if is_hidden else nullcontext():
                try:
                    line = _read_line()
                except UnicodeDecodeError:
                    line = "\N{REPLACEMENT CHARACTER}\n"
            if is_hidden or not line:
                sys.stderr.write("\n")
        if not line:
            raise Interrupted("interrupted", "input ended before the question was answered")
        return line.strip() or default


@contextmanager
def _without_echo() -> Iterator[None]:
    import termios

    original = termios.tcgetattr(sys.stdin)
    no_echo = [*original]
    no_echo[3] &= ~termios.ECHO
    termios.tcsetattr(sys.stdin, termios.TCSADRAIN, no_echo)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, original)


def _read_line() -> str:
    """Return the next line of input, or "" at end of input or if the run is interrupted first."""
    ready, _, _ = select.select([sys.stdin, *interruption_fds()], [], [])
    return sys.stdin.readline() if sys.stdin in ready else ""
