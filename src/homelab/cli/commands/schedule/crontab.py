"""The line in the user's crontab that starts scheduled runs, where there is no systemd."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

from homelab.cli.commands.schedule.command_line import Call, ended, output, said
from homelab.cli.commands.schedule.entries import NAME_THE_FILE, Entry, env_file_of_line
from homelab.errors import HomelabError

EVERY_30_MINUTES = "*/30 * * * *"
MARK = "# homelab schedule"
"""The end of the line that homelab has added. To the shell it is a comment."""
_RUN = re.compile(r"\s*[^#\s].*\bhomelab\b.*\s--cron\b.*")
_TIMES = re.compile(r"\s*(?:@\w+|(?:\S+\s+){4}\S+)")


def is_available() -> bool:
    return shutil.which("crontab") is not None


def entries() -> list[Entry]:
    """The lines that run homelab, whoever wrote them; none if the crontab cannot be read."""
    lines = ended("crontab", "-l").stdout.decode(errors="replace").splitlines()
    return [entry_of(line) for line in lines if _RUN.fullmatch(line)]


def entry_of(line: str) -> Entry:
    return Entry(line, env_file_of_line(line.replace(r"\%", "%")))


def install(call: Call, env_file: Path) -> None:
    """Add a line, unless one may read this `.env`. Raises HomelabError.

    If homelab's own line for it has another command, it gets this one and keeps its times.
    """
    before = _read()
    if any(one.may_read(env_file) for one in entries()):
        lines = before.splitlines(keepends=True)
        after = b"".join(_with_call(line, call) if _is_own(line, env_file) else line for line in lines)
    else:
        end = b"\n" if before and not before.endswith(b"\n") else b""
        after = before + end + f"{line_for(call)}\n".encode()
    if after != before:
        _write(after)


def remove(env_file: Path | None) -> bool:
    """Remove what install() added for this `.env`; False if that is nothing. Raises HomelabError."""
    if not any(_is_own(one.name.encode(), env_file) for one in entries()):
        return False
    _write(b"".join(line for line in _read().splitlines(keepends=True) if not _is_own(line, env_file)))
    return True


def description(entry: Entry) -> list[str]:
    """When it runs, and the line."""
    is_usual = entry.name.startswith(EVERY_30_MINUTES)
    when = "every 30 minutes, next at :00 or :30" if is_usual else "at its own times"
    lines = [f"homelab runs {when}, by your crontab: {entry.name}"]
    if entry.env_file is None:
        lines.append(f"That line does not say which .env it reads; {NAME_THE_FILE}")
    return lines


def line_for(call: Call, times: str = EVERY_30_MINUTES) -> str:
    variables = [f"{name}={_quoted(text)}" for name, text in call.variables.items()]
    return " ".join([times, *variables, _words(call), MARK])


def _is_own(line: bytes, env_file: Path | None) -> bool:
    """Has homelab added the line for this `.env`, and has nobody made a comment of it?"""
    text = line.decode(errors="replace").rstrip()
    return text.endswith(MARK) and _RUN.fullmatch(text) is not None and entry_of(text).reads(env_file)


def _with_call(line: bytes, call: Call) -> bytes:
    text = line.decode(errors="replace")
    times = _TIMES.match(text)
    return line if times is None or _words(call) in text else f"{line_for(call, times[0])}\n".encode()


def _words(call: Call) -> str:
    return " ".join(map(_quoted, call.words))


def _quoted(text: str) -> str:
    """For the shell, with each % escaped for cron. Outside of quotes, since not every cron removes the backslash."""
    return r"\%".join(shlex.quote(part) if part else "" for part in text.split("%"))


def _read() -> bytes:
    listed = ended("crontab", "-l")
    if listed.returncode and b"no crontab for" not in listed.stderr:
        raise HomelabError("your crontab cannot be read", said(listed), "correct that first: crontab -l shows it too")
    return b"" if listed.returncode else listed.stdout


def _write(text: bytes) -> None:
    output("crontab", "-", given=text, cure="your crontab is as it was; add a line by hand: crontab -e")
