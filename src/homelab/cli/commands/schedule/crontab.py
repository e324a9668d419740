"""Manages the crontab line that starts scheduled runs on machines without systemd."""

import re
import shlex
import shutil
from pathlib import Path

from homelab.cli.commands.schedule.command_line import ScheduledCommand, check_output, format_error, run_program
from homelab.cli.commands.schedule.entries import NAME_ENV_FILE_HINT, ScheduleEntry, find_env_file_in_line
from homelab.errors import HomelabError, run_hint
from homelab.runtime import activity

EVERY_30_MINUTES = "*/30 * * * *"
MANAGED_MARKER = "# homelab schedule"
"""Ends the line that homelab added. The shell treats it as a comment."""
_RUN = re.compile(r"\s*[^#\s].*\bhomelab\b.*\s--cron\b.*")
_TIMES = re.compile(r"\s*(?:@\w+|(?:\S+\s+){4}\S+)")


def is_available() -> bool:
    return shutil.which("crontab") is not None


def list_entries() -> list[ScheduleEntry]:
    """Return the lines that run homelab, whoever wrote them. The list is empty if the crontab cannot be read."""
    lines = run_program("crontab", "-l").stdout.decode(errors="replace").splitlines()
    return [parse_entry(line) for line in lines if _RUN.fullmatch(line)]


def parse_entry(line: str) -> ScheduleEntry:
    return ScheduleEntry(line, find_env_file_in_line(line.replace(r"\%", "%")))


def install(call: ScheduledCommand, env_file: Path) -> None:
    """Add a line, unless an existing one may read this `.env`. Raise HomelabError on failure.

    If the line that homelab added for this `.env` has a different command, update the command and keep its times.
    """
    before = _read_crontab()
    if any(entry.may_read(env_file) for entry in list_entries()):
        lines = before.splitlines(keepends=True)
        after = b"".join(_with_call(line, call) if _is_managed(line, env_file) else line for line in lines)
    else:
        separator = b"\n" if before and not before.endswith(b"\n") else b""
        after = before + separator + f"{format_line(call)}\n".encode()
    if after != before:
        _write_crontab(after)


def remove(env_file: Path | None) -> bool:
    """Remove the line that install() added for this `.env`. Return False if there is none. May raise HomelabError."""
    if not any(_is_managed(entry.name.encode(), env_file) for entry in list_entries()):
        return False
    _write_crontab(
        b"".join(line for line in _read_crontab().splitlines(keepends=True) if not _is_managed(line, env_file))
    )
    return True


def describe(entry: ScheduleEntry) -> list[str]:
    """Return the text that shows the crontab line and when it runs."""
    is_usual = entry.name.startswith(EVERY_30_MINUTES)
    when = "every 30 minutes, at :00 and :30" if is_usual else "on a custom schedule"
    lines = [f"homelab runs {when}. Your crontab has this line:", f"  {entry.name}"]
    if entry.env_file is None:
        lines.append(f"That line does not say which .env it reads.\n{NAME_ENV_FILE_HINT}")
    return lines


def format_line(call: ScheduledCommand, times: str = EVERY_30_MINUTES) -> str:
    variables = [f"{name}={_quote(text)}" for name, text in call.variables.items()]
    return " ".join([times, *variables, _format_command(call), MANAGED_MARKER])


def _is_managed(line: bytes, env_file: Path | None) -> bool:
    """Return True if homelab added the line for this `.env` and it is not commented out."""
    text = line.decode(errors="replace").rstrip()
    return text.endswith(MANAGED_MARKER) and _RUN.fullmatch(text) is not None and parse_entry(text).reads(env_file)


def _with_call(line: bytes, call: ScheduledCommand) -> bytes:
    text = line.decode(errors="replace")
    times = _TIMES.match(text)
    return line if times is None or _format_command(call) in text else f"{format_line(call, times[0])}\n".encode()


def _format_command(call: ScheduledCommand) -> str:
    return " ".join(map(_quote, call.words))


def _quote(text: str) -> str:
    """Quote text for the shell, and escape each % for cron.

    The escape stays outside the quotes, because not every cron removes the backslash.
    """
    return r"\%".join(shlex.quote(part) if part else "" for part in text.split("%"))


def _read_crontab() -> bytes:
    result = run_program("crontab", "-l")
    if result.returncode and b"no crontab for" not in result.stderr:
        raise HomelabError(
            "cannot read your crontab",
            format_error(result),
            run_hint("Make sure that this command works:", "crontab -l"),
        )
    return b"" if result.returncode else result.stdout


def _write_crontab(text: bytes) -> None:
    activity.mark_change()
    cure = run_hint("Your crontab is unchanged. To edit it manually, run:", "crontab -e")
    check_output("crontab", "-", stdin=text, cure=cure)
