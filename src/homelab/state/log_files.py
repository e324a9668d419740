"""The log files of past runs, in the directory `logs` beside the state directories of the clusters."""

import itertools
import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from homelab.runtime import private_files

DIRECTORY_NAME = "logs"
KEPT_PER_KIND = 20
"""Each kind is counted separately, so that a scheduled run that keeps failing displaces only its own logs."""
KEPT_DAYS = 90
_NAME = re.compile(r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d-(?P<kind>[a-z-]+)(\.\d+)?\.log")


class LogFile(NamedTuple):
    """A log on disk."""

    modified_at: float
    path: Path
    kind: str
    """The command, `cron`, or `cron-backup`. It ends in `-unchanged` if the run failed without changing anything."""


def create(directory: Path, started: str, kind: str) -> tuple[Path, BinaryIO]:
    """Create a private, unbuffered log file and delete expired ones. Raise OSError on failure.

    `started` is a time such as 2026-12-26T15-31-26.
    """
    create_directory(directory)
    numbers = itertools.count(2)
    path = directory / f"{started}-{kind}.log"
    while True:
        try:
            file = open(path, "xb", buffering=0, opener=private_files.opener)  # noqa: SIM115
        except FileExistsError:
            path = directory / f"{started}-{kind}.{next(numbers)}.log"
        else:
            with suppress(OSError):
                _prune(directory, path)
            return path, file


def create_directory(directory: Path) -> None:
    """Create the directory for logs. Raise OSError on failure.

    Under sudo, nothing is created in the user's home, because the user could no longer store state there.
    """
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    if os.geteuid() == 0 and existing.stat().st_uid != 0:
        raise PermissionError(f"{existing} belongs to another user")
    private_files.create_directory(directory)


def list_logs(directory: Path) -> list[LogFile]:
    """Return the logs, oldest first. Raise OSError if the directory exists but cannot be read."""
    logs = []
    for path in directory.iterdir() if directory.exists() else ():
        if kind := parse_kind(path):
            with suppress(FileNotFoundError):  # another run has just deleted it
                logs.append(LogFile(path.stat().st_mtime, path, kind))
    return sorted(logs)


def parse_kind(path: Path) -> str:
    """Return the kind of a log, or "" if this is not the name of one."""
    match = _NAME.fullmatch(path.name)
    return match["kind"] if match else ""


def read(path: Path) -> str:
    """Return the text of a log. Raise OSError on failure."""
    return path.read_text(encoding="utf-8", errors="replace")


def _prune(directory: Path, new: Path) -> None:
    """Delete the logs that are too old or too many, but never the new one."""
    oldest_kept = new.stat().st_mtime - KEPT_DAYS * 86_400
    counts: Counter[str] = Counter()
    for log in reversed(list_logs(directory)):
        counts[log.kind] += 1
        if log.path != new and (counts[log.kind] > KEPT_PER_KIND or log.modified_at < oldest_kept):
            log.path.unlink(missing_ok=True)
