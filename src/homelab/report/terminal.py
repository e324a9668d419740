"""Writes lines to stdout and stderr, and on a terminal progress lines that are redrawn in place below them.

A closed pipe or a full disk never stops the run.
"""

import os
import shutil
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TextIO
from unicodedata import combining, east_asian_width

from homelab.runtime import activity

CLEAR_LINE = "\x1b[K"
CLEAR_BELOW = "\x1b[J"
DEFAULT_COLUMNS = 100
ELLIPSIS = "..."
STYLES = {"bold": "1", "dim": "2", "red": "31", "green": "32", "yellow": "33", "magenta": "35", "cyan": "36"}


@dataclass(slots=True)
class Output:
    """A thread-safe writer for stdout and stderr. If stdout cannot be written, its lines go to stderr."""

    _drawn: tuple[str, ...] = ()
    _is_drawing_paused: bool = False
    _has_stdout_failed: bool = False
    _is_closed: bool = False
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def to_stdout(self, text: str, *, is_logged: bool = True) -> None:
        """Write a line to stdout."""
        if is_logged:
            activity.transcript.info("%s", text)
        with self._lock:
            if self._is_closed:
                return
            drawn = self._drawn
            self.draw(())
            error = None if self._has_stdout_failed else _write(sys.stdout, f"{text}\n")
            if error is not None and not isinstance(error, BrokenPipeError):
                self._has_stdout_failed = True
                self.to_stderr(f"warning: cannot write to standard output ({error.strerror}); continuing on stderr")
            if self._has_stdout_failed:
                self.to_stderr(text, is_logged=False)
            self.draw(drawn)

    def to_stderr(self, text: str, *, is_logged: bool = True) -> None:
        """Write a line to stderr, above the drawn lines."""
        if is_logged:
            activity.transcript.info("%s", text)
        with self._lock:
            if not self._is_closed:
                _write(sys.stderr, f"{_cursor_up(self._drawn)}{text}\n{_render_lines(self._drawn)}")

    def draw(self, lines: Sequence[str]) -> None:
        """Replace the drawn lines at the bottom of the terminal by these, which must fit on it."""
        with self._lock:
            if self._is_drawing_paused or self._is_closed:
                return
            if tuple(lines) != self._drawn:
                _write(sys.stderr, f"{_cursor_up(self._drawn, clears=False)}{_render_lines(lines)}{CLEAR_BELOW}")
                self._drawn = tuple(lines)

    def can_draw(self) -> bool:
        """Return True if stderr is a terminal that can move the cursor."""
        return sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"

    def is_terminal(self) -> bool:
        """Return True if both stdout and stderr are a terminal."""
        return sys.stdout.isatty() and sys.stderr.isatty()

    def is_merged(self) -> bool:
        """Return True if stdout and stderr end up in the same place: a terminal, a cron mail, or a log with 2>&1."""
        if self.is_terminal():
            return True
        try:
            return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
        except (OSError, ValueError):
            return False

    def has_colours(self, stream: TextIO) -> bool:
        """Return True if the stream is a colour terminal and NO_COLOR is not set. See no-color.org."""
        return stream.isatty() and os.environ.get("TERM", "dumb") != "dumb" and not os.environ.get("NO_COLOR")

    @contextmanager
    def drawing_paused(self) -> Iterator[None]:
        """Draw nothing inside the block, while the user types."""
        with self._lock:
            self.draw(())
            self._is_drawing_paused = True
        try:
            yield
        finally:
            self._is_drawing_paused = False

    def close(self) -> None:
        """Discard everything that is written from now on, since threads may still be running."""
        with self._lock:
            self.draw(())
            self._is_closed = True


def apply_style(text: str, style: str) -> str:
    """Wrap the text in the escape codes for a style such as "bold red". An empty style leaves it unchanged."""
    codes = ";".join(STYLES[name] for name in style.split())
    return f"\x1b[{codes}m{text}\x1b[0m" if codes and text else text


def _cursor_up(drawn: Sequence[str], *, clears: bool = True) -> str:
    """Return the codes that move the cursor to the first drawn line. Overwriting without clearing avoids flicker."""
    up = f"\r\x1b[{len(drawn)}A" if drawn else ""
    return f"{up}{CLEAR_BELOW}" if drawn and clears else up


def _render_lines(drawn: Sequence[str]) -> str:
    return "".join(f"{line}{CLEAR_LINE}\n" for line in drawn)


def terminal_size(stream: TextIO) -> tuple[int, int]:
    """Return the columns and rows of the terminal that the stream writes to."""
    with suppress(OSError, ValueError):
        columns, rows = os.get_terminal_size(stream.fileno())
        if columns and rows:
            return columns, rows
    return 80, 24


def stdout_columns() -> int:
    """Return COLUMNS if it is set, otherwise the width of stdout's terminal, otherwise a default."""
    return shutil.get_terminal_size((DEFAULT_COLUMNS, 0)).columns


def truncate(line: str, columns: int) -> str:
    """Shorten the line to this many terminal columns; wide characters count as two."""
    widths = [_character_width(character) for character in line]
    if sum(widths) <= columns:
        return line
    remaining_columns = columns - len(ELLIPSIS)
    end = 0
    while remaining_columns >= widths[end]:
        remaining_columns -= widths[end]
        end += 1
    return f"{line[:end]}{ELLIPSIS[:columns]}"


def display_width(text: str) -> int:
    """Return the number of terminal columns that the text takes."""
    return sum(map(_character_width, text))


def _character_width(character: str) -> int:
    if combining(character):
        return 0
    return 2 if east_asian_width(character) in "WF" else 1


def _write(stream: TextIO, text: str) -> OSError | None:
    """Write and flush. If that fails, redirect the stream to /dev/null and return the error.

    Characters that the stream's encoding lacks are written as `\\xe4`.
    """
    encoding = stream.encoding or "utf-8"
    try:
        stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        stream.flush()
    except OSError as error:
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, stream.fileno())
        os.close(devnull)
        with suppress(OSError):
            stream.flush()
        return error
    return None
