"""Reads the logs of the schedule on another machine, with commands that every version has."""

from pathlib import Path

from homelab.operations.remote_schedule.machine import MAX_ANSWER_BYTES, STATE_TIMEOUT_S, Machine
from homelab.state import log_files

MAX_LOGS = 1000


def list_paths(machine: Machine) -> list[Path]:
    """Return the paths of its logs, oldest first. Raises Failed, also if it has none."""
    lines = machine.homelab("logs", "--list", timeout_s=STATE_TIMEOUT_S).splitlines()
    return [path for path in map(Path, lines[-MAX_LOGS:]) if log_files.parse_kind(path)]


def read(machine: Machine, path: Path) -> str:
    """Return the text of a log. Raises Failed."""
    content = bytearray()
    machine.download(str(path), content.extend, MAX_ANSWER_BYTES, STATE_TIMEOUT_S)
    return content.decode(errors="replace")
