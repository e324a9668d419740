"""Stores what each notification target was last sent, so that it is notified of a recovery exactly once."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from homelab.model.settings import Secret
from homelab.runtime import private_files
from homelab.state.files import UNREADABLE, read_json, short_hash, write_json
from homelab.state.legacy.notified import drop_script_output, migrate_shared_file

OPTIONAL_KEYS = ("unsent_headline", "alert", "alerted_at", "edited_at", "findings", "fault")
"""They are written only while they have a value, because versions up to 1.13 ignore a file that has one."""
REFUSED = "refused"
"""The event of the stamp that says when a target last refused a message."""


class NotificationState(NamedTuple):
    """The delivery state of one notification target."""

    last: str = ""
    """What the run of the latest message printed."""
    notified_at: float = 0.0
    """The Unix time of that delivery."""
    unsent: str = ""
    """A message that has yet to be delivered."""
    is_failing: bool = False
    """The target has had an alert or a failed ping, and no all-clear since."""
    warned_at: float = 0.0
    """When the user was last warned that the target does not respond, or 0 if it responds."""
    unsent_headline: str = ""
    alert: str = ""
    """The headline of the latest alert that is open."""
    alerted_at: float = 0.0
    """When the first of the open alerts was raised, or 0 if that is unknown."""
    edited_at: float = 0.0
    """When a run found an unapplied edit of `.env` that has yet to be mentioned, or 0."""
    findings: Mapping[str, int] = MappingProxyType({})
    """The Unix day on which each open finding was last found, by `kind`, `kind:label` or `kind::warning`."""
    fault: str = ""
    """The headline of the latest open alert that is about more than a precaution."""


class Stamp:
    """An empty file whose modification time records an event for one notification target.

    The default event is the message that homelab cannot save its state.
    A stamp needs no space, so it works on a full disk. No method raises an error.
    """

    def __init__(self, directory: Path, target: Secret, env_id: str, event: str = "unsaved") -> None:
        self._path = _state_path(directory, target, env_id).with_suffix(f".{event}")

    def read(self) -> float | None:
        with suppress(OSError):
            return self._path.stat().st_mtime
        return None

    def is_within(self, age_s: float, now: float) -> bool:
        at = self.read()
        return at is not None and 0 <= now - at < age_s

    def write(self, at: float) -> bool:
        """Return whether the time was recorded."""
        with suppress(OSError):
            self._path.touch(mode=0o600)
            os.utime(self._path, (at, at))
            return True
        return False

    def take(self) -> bool:
        """Delete the file, and return whether there was one."""
        with suppress(OSError):
            self._path.unlink()
            return True
        return False


def prepare(directory: Path) -> None:
    """Create the directory if possible, while there is still space for it."""
    with suppress(OSError):
        private_files.create_directory(directory)


def read(directory: Path, target: Secret, env_id: str = "") -> NotificationState:
    """Return the target's state for the `.env` with this ID, or the default state if the file is missing or invalid.

    A file from an earlier version is renamed first.
    """
    path = _state_path(directory, target, env_id)
    migrate_shared_file(_state_path(directory, target), path)
    try:
        return _from_json(read_json(path))
    except UNREADABLE:
        return NotificationState()


def write(directory: Path, target: Secret, state: NotificationState, env_id: str = "") -> None:
    """Store the target's state for the `.env` with this ID. Raises Failed."""
    fields = {key: value for key, value in _to_json(state).items() if value or key not in OPTIONAL_KEYS}
    write_json(_state_path(directory, target, env_id), fields)


def forget_failure(directory: Path, target: Secret, env_id: str) -> None:
    """Record that the target responds again. Raises Failed."""
    Stamp(directory, target, env_id, REFUSED).take()
    state = read(directory, target, env_id)
    if state.warned_at:
        write(directory, target, state._replace(warned_at=0.0), env_id)


def _to_json(state: NotificationState) -> dict[str, object]:
    return {
        "last": state.last,
        "told_at": state.notified_at,
        "unsent": state.unsent,
        "is_in_trouble": state.is_failing,
        "warned_at": state.warned_at,
        "unsent_headline": state.unsent_headline,
        "alert": state.alert,
        "alerted_at": state.alerted_at,
        "edited_at": state.edited_at,
        "findings": dict(state.findings),
        "fault": state.fault,
    }


def _from_json(document: Any) -> NotificationState:
    """Use defaults for missing keys. Raise TypeError or ValueError for an unknown key or a value of the wrong type."""
    defaults = _to_json(NotificationState())
    fields = {**defaults, **document}
    if any(key not in defaults or type(value) is not type(defaults[key]) for key, value in fields.items()):
        raise ValueError("unknown format")
    return NotificationState(
        last=fields["last"],
        notified_at=fields["told_at"],
        unsent=drop_script_output(fields["unsent"]),
        is_failing=fields["is_in_trouble"],
        warned_at=fields["warned_at"],
        unsent_headline=fields["unsent_headline"],
        alert=fields["alert"],
        alerted_at=fields["alerted_at"],
        edited_at=fields["edited_at"],
        findings={kind: int(day) for kind, day in fields["findings"].items()},
        fault=fields["fault"],
    )


def _state_path(directory: Path, target: Secret, env_id: str = "") -> Path:
    name = short_hash(target.reveal())
    return directory / (f"{name}-{env_id}.json" if env_id else f"{name}.json")
