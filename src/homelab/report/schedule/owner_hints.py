"""Adapts the hints of a schedule on another machine to an owner who follows them on their own computer."""

import re
from collections.abc import Sequence

from homelab.config.env_file import is_known
from homelab.errors import Hint
from homelab.runtime.invocation import command
from homelab.state.schedule import installation


def adapt(hints: Sequence[Hint]) -> list[Hint]:
    """Say where a command about the schedule's own files runs, and how an edit of `.env` gets to the schedule."""
    root = installation.find_own()
    if root is None:
        return list(hints)
    adapted = [_locate(hint) if any(root.name in line for line in hint.commands) else hint for hint in hints]
    send = command("schedule")
    if any(map(_names_setting, hints)) and not any(send in hint.commands for hint in hints):
        adapted.append(Hint("After an edit of .env, run:", (send,)))
    return adapted


def _locate(hint: Hint) -> Hint:
    return hint._replace(text=f"On the schedule's machine: {hint.text}")


def _names_setting(hint: Hint) -> bool:
    return any(word == ".env" or is_known(word) for word in re.findall(r"\.?\w+", hint.text))
