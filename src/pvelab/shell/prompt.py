"""The interactive shell of an emulated machine, for a person who logs in with a terminal."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

from pvelab.network.machines import Input, Output
from pvelab.shell.command_line import Terminal

GREETING = b"This machine is emulated, and knows only a few commands. To leave, type exit.\n"
_KEY = re.compile(r"\x1b[\[O][\d;]*[A-Za-z~]|.", re.DOTALL)
_CTRL_C, _CTRL_D = "\x03", "\x04"
_ENTER = ("\r", "\n")
_BACKSPACE = ("\x7f", "\b")


def with_carriage_returns(write: Output) -> Output:
    """Return an output that ends its lines as a terminal's driver does."""
    return lambda data: write(data.replace(b"\n", b"\r\n"))


async def converse(terminal: Terminal) -> int:
    """Run the lines that are typed until `exit` or Ctrl-D, and return the last exit code. Commands get no input."""
    keys = _read_keys(terminal.stdin)
    terminal.stdin = Input()
    sign = "#" if terminal.user == "root" else "$"
    code = 0
    await terminal.out(GREETING)
    while True:
        await terminal.out(f"(lab) {terminal.user}@{terminal.machine.hostname}{sign} ".encode())
        line = await _read_line(keys, terminal.out)
        await terminal.out(b"\n")
        code = await terminal.run(line, code)
        if terminal.has_ended and "exit" in line.split():
            return code
        terminal.has_ended = False  # a syntax error ends only a script


async def _read_keys(typed: Input) -> AsyncIterator[str]:
    while chunk := await typed.chunk():
        for key in _KEY.findall(chunk.decode(errors="replace")):
            yield key


async def _read_line(keys: AsyncIterator[str], echo: Output) -> str:
    """Return the next line, or `exit` at the end of the input. Backspace is the only key that edits it."""
    line = ""
    async for key in keys:
        if key in _ENTER:
            return line
        if key == _CTRL_C:
            await echo(b"^C")
            return ""
        if key == _CTRL_D and not line:
            break
        if key in _BACKSPACE and line:
            line = line[:-1]
            await echo(b"\b \b")
        elif key.isprintable():
            line += key
            await echo(key.encode())
    return "exit"
