"""A real terminal (a pty) with scripted input, whose output is recorded."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import struct
import sys
import termios
import threading
from collections.abc import Iterator, Mapping
from contextlib import chdir, contextmanager, suppress
from dataclasses import dataclass, field
from unittest import mock

import pytest

from support.clock import SteppingClock
from support.commands import commands

END_OF_INPUT = b"\x04"
MOST_QUESTIONS = 40


@dataclass
class Screen:
    """The terminal's output. `text` is complete once the terminal is closed."""

    shown: bytearray = field(default_factory=bytearray)

    @property
    def text(self) -> str:
        return self.shown.decode().replace("\r\n", "\n")

    @property
    def rows(self) -> list[str]:
        """Return what is left on a terminal of 80 columns, with what has scrolled off. Long lines take several rows."""
        *lines, _prompt = Screen(self.shown + b"\x1b[J").frames[-1]
        return [line[start : start + 80] for line in lines for start in range(0, len(line) or 1, 80)]

    @property
    def frames(self) -> list[list[str]]:
        """Return the lines on the screen after each redraw."""
        shown: list[list[str]] = []
        lines, row, column = [""], 0, 0
        for command, count, letters in SEQUENCE.findall(COLOUR.sub("", self.text)):
            if command == "A":
                row -= int(count)
            elif command in ("K", "J"):
                lines[row] = lines[row][:column]
                lines[row + 1 :] = lines[row + 1 :] if command == "K" else []
                shown += [[*lines]] if command == "J" else []
            elif letters == "\r":
                column = 0
            elif letters == "\n":
                row, column = row + 1, 0
                lines += [""] * (row + 1 - len(lines))
            else:
                lines[row] = f"{lines[row]:<{column}}"[:column] + letters + lines[row][column + len(letters) :]
                column += len(letters)
        return shown


COLOUR = re.compile(r"\x1b\[[\d;]*m")
SEQUENCE = re.compile(r"\x1b\[(?=\d*([A-Z]))(\d*)[A-Z]|(\r|\n|[^\r\n\x1b]+)")


@contextmanager
def terminal(typed: str, patch: pytest.MonkeyPatch, columns: int = 80) -> Iterator[Screen]:
    """Connect stdin and stderr to a terminal. Its input ends after the last typed line."""
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    attributes = termios.tcgetattr(slave)
    attributes[3] &= ~termios.ECHO
    termios.tcsetattr(slave, termios.TCSANOW, attributes)
    os.write(master, typed.encode() + END_OF_INPUT * MOST_QUESTIONS)
    screen = Screen()
    reader = threading.Thread(target=_read, args=(master, screen), daemon=True)
    reader.start()
    try:
        with open(os.dup(slave), encoding="utf-8") as keyboard, open(slave, "w", encoding="utf-8") as shown:  # noqa: PTH123
            patch.setattr(sys, "stdin", keyboard)
            patch.setattr(sys, "stderr", shown)
            yield screen
    finally:
        reader.join(5)
        os.close(master)


def _read(master: int, screen: Screen) -> None:
    """Read until the other end is closed, which Linux reports as an error."""
    with suppress(OSError):
        while chunk := os.read(master, 1 << 16):
            screen.shown += chunk


def read_screen(environment: Mapping[str, str], clock: SteppingClock, *words: str) -> list[str]:
    """Type `homelab WORDS` into a terminal of 80 columns, and return the rows that it has printed on both streams."""
    return run_on_screen(environment, clock, *words)[1]


def run_on_screen(
    environment: Mapping[str, str], clock: SteppingClock, *words: str, typed: str = ""
) -> tuple[int, list[str]]:
    """Return the exit code with the rows of `read_screen`."""
    variables = {**environment, "HOMELAB_TYPED_AS": "homelab", "TERM": "xterm", "COLUMNS": "80"}
    with (
        mock.patch.dict(os.environ, variables, clear=True),
        chdir(variables["HOME"]),
        pytest.MonkeyPatch.context() as patch,
        terminal(typed, patch) as screen,
    ):
        patch.setattr(sys, "stdout", sys.stderr)
        exit_code = commands()["main"](list(words), clock=clock)
    return exit_code, screen.rows
