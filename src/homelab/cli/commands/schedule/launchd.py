"""The launch daemon that starts scheduled runs on macOS. Only root may install one, so the user gets the commands.

A launch agent would need no root, but from macOS 15 on it gets "No route to host" in the home network.
"""

from __future__ import annotations

import getpass
import plistlib
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from xml.parsers.expat import ExpatError

from homelab.cli.commands.schedule.command_line import Call, ended
from homelab.cli.commands.schedule.entries import Entry, env_file_of
from homelab.config.files import as_typed, home, identity
from homelab.context.lifecycle import cache_folder
from homelab.errors import HomelabError
from homelab.runtime.invocation import command
from homelab.runtime.private_files import make_folder, write_whole

DAEMONS = Path("/Library/LaunchDaemons")
PREFIX = "local.homelab."
GUARDED_FOLDERS = ("Desktop", "Documents", "Downloads", "Library/Mobile Documents", "Library/CloudStorage")
"""macOS asks the user before a program reads these folders of the home, and refuses them to a daemon."""
STOP_TIMEOUT_S = 90
"""For a run that is stopped, and finishes what it has begun."""


def entries() -> list[Entry]:
    """The daemons of homelab that are installed."""
    labels = sorted(path.stem for path in DAEMONS.glob(f"{PREFIX}*.plist"))
    return [Entry(label, env_file_of(_installed(label).get("ProgramArguments", ()))) for label in labels]


def prepare(call: Call, env_file: Path) -> list[str]:
    """Write the daemon's file; returns the commands that install it, none if it runs already. Raises HomelabError."""
    label = next((one.name for one in entries() if one.reads(env_file)), PREFIX + identity(env_file))
    is_loaded = _is_loaded(label)
    if is_loaded and _installed(label).get("ProgramArguments") == list(call.words):
        return []
    prepared = cache_folder() / _path(label).name
    try:
        make_folder(prepared.parent)
        make_folder(_log(label).parent)
        write_whole(prepared, plistlib.dumps(_daemon(label, call)))
    except OSError as error:
        why = f"{error.filename}: {error.strerror}"
        raise HomelabError("the launch daemon cannot be prepared", why, "check the permissions there") from None
    return [
        *([_stop_command(label)] if is_loaded else []),
        f"sudo install -o root -g wheel -m 644 {shlex.join([str(prepared), str(_path(label))])}",
        f"sudo launchctl bootstrap system {shlex.quote(str(_path(label)))}",
    ]


def removal(entry: Entry) -> str:
    """The commands that remove the daemon."""
    return f"{_stop_command(entry.name)}; sudo rm {shlex.quote(str(_path(entry.name)))}"


def description(entry: Entry) -> list[str]:
    """When it runs, and where it prints. Raises HomelabError if it is off."""
    if not _is_loaded(entry.name):
        cure = f"allow it in System Settings > General > Login Items, if it is off there; then {command('schedule')}"
        raise HomelabError(f"{_path(entry.name)} is there, but launchd has not loaded it", "", cure)
    return [f"homelab runs every 30 minutes while this Mac is awake, next at :00 or :30, by {_path(entry.name)}"]


def log_command(entry: Entry) -> str:
    return f"tail {as_typed(_log(entry.name))}"


def guarded(paths: Iterable[Path]) -> list[Path]:
    """Those of the files that a daemon cannot read."""
    folders = [(home() / name).resolve() for name in GUARDED_FOLDERS]
    return [path for path in paths if any(map(path.resolve().is_relative_to, folders))]


def _daemon(label: str, call: Call) -> dict[str, object]:
    return {
        "Label": label,
        "UserName": getpass.getuser(),
        "ProgramArguments": list(call.words),
        "EnvironmentVariables": {"HOME": str(home()), **call.variables},
        "WorkingDirectory": str(home()),
        "StartCalendarInterval": [{"Minute": 0}, {"Minute": 30}],
        "StandardOutPath": str(_log(label)),
        "StandardErrorPath": str(_log(label)),
        "ExitTimeOut": STOP_TIMEOUT_S,
    }


def _installed(label: str) -> dict[str, Any]:
    """Empty if there is no such file, or it cannot be read."""
    with suppress(OSError, ValueError, TypeError, ExpatError):
        return dict(plistlib.loads(_path(label).read_bytes()))
    return {}


def _is_loaded(label: str) -> bool:
    return ended("launchctl", "print", f"system/{label}").returncode == 0


def _stop_command(label: str) -> str:
    return f"sudo launchctl bootout system/{label}"


def _path(label: str) -> Path:
    return DAEMONS / f"{label}.plist"


def _log(label: str) -> Path:
    return home() / "Library" / "Logs" / f"{label}.log"
