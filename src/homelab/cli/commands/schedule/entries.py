"""What starts scheduled runs on this machine, and which `.env` they read: each `.env` has a schedule of its own."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.config.files import home, identity

NAME_THE_FILE = "if it is for another .env, give its command --env with the full path of that file"
_NAMED = re.compile(r"(?:--env|HOMELAB_ENV)=(.*)", re.DOTALL)
_HOME = re.compile(r"(?:~|\$HOME|\$\{HOME\}|%h)/(.*)", re.DOTALL)


class Entry(NamedTuple):
    """A line of the crontab, or the name of a systemd unit or a launch daemon.

    `env_file` is None if its command does not give the full path of one.
    """

    name: str
    env_file: Path | None

    def reads(self, env_file: Path | None) -> bool:
        """Is it certainly the schedule of this `.env`? Only then is it changed or removed."""
        return self.env_file is not None and identity(self.env_file) == identity(env_file)

    def may_read(self, env_file: Path | None) -> bool:
        """Unless it names another one."""
        return self.env_file is None or self.reads(env_file)


def env_file_of_line(line: str) -> Path | None:
    """The `.env` that a command line names."""
    try:
        return env_file_of(shlex.split(line, comments=True))
    except ValueError:
        return None


def env_file_of(words: Sequence[str]) -> Path | None:
    """The `.env` that a command names; None if it names none, several, or one that depends on the current folder."""
    named = {words[at + 1] for at, word in enumerate(words[:-1]) if word == "--env"}
    named |= {found[1] for word in words if (found := _NAMED.fullmatch(word))}
    if len(named) != 1:
        return None
    text = named.pop()
    path = home() / below[1] if (below := _HOME.fullmatch(text)) else Path(text)
    return path if path.is_absolute() else None
