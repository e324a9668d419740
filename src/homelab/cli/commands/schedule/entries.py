"""The entries that start scheduled runs on this machine, and the `.env` that each one reads."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.config.files import file_identity
from homelab.runtime.home_dir import home

NAME_ENV_FILE_HINT = "If it is for another .env, add --env with the full path of that file to its command."
_ENV_ASSIGNMENT = re.compile(r"(?:--env|HOMELAB_ENV)=(.*)", re.DOTALL)
_HOME_RELATIVE = re.compile(r"(?:~|\$HOME|\$\{HOME\}|%h)/(.*)", re.DOTALL)


class ScheduleEntry(NamedTuple):
    """A crontab line, systemd unit or launch daemon that runs homelab."""

    name: str
    """The whole crontab line, or the name of the unit or daemon."""
    env_file: Path | None
    """None if the command does not give the full path of a `.env`."""

    def reads(self, env_file: Path | None) -> bool:
        """Return True if the entry certainly reads this `.env`. Only such an entry is changed or removed."""
        return self.env_file is not None and file_identity(self.env_file) == file_identity(env_file)

    def may_read(self, env_file: Path | None) -> bool:
        """Return True unless the entry names a different `.env`."""
        return self.env_file is None or self.reads(env_file)


def find_env_file_in_line(line: str) -> Path | None:
    """Return the `.env` that a shell command line names, or None."""
    try:
        return find_env_file(shlex.split(line, comments=True))
    except ValueError:
        return None


def find_env_file(argv: Sequence[str]) -> Path | None:
    """Return the `.env` that a command names, or None if it names none, several, or a relative path."""
    paths = {argv[index + 1] for index, argument in enumerate(argv[:-1]) if argument == "--env"}
    paths |= {match[1] for argument in argv if (match := _ENV_ASSIGNMENT.fullmatch(argument))}
    if len(paths) != 1:
        return None
    text = paths.pop()
    path = home() / home_match[1] if (home_match := _HOME_RELATIVE.fullmatch(text)) else Path(text)
    return path if path.is_absolute() else None
