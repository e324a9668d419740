"""The `--every` of each `.env`. It outlasts the schedule, so that neither `--off` nor a move changes the interval."""

from contextlib import suppress
from pathlib import Path

from homelab.runtime import private_files
from homelab.runtime.home_dir import state_root
from homelab.state import log_files
from homelab.state.schedule.last_scheduled_run import ScheduledRun


def write(env_id: str, minutes: int) -> None:
    """Record the interval. A failure is ignored, because `schedule` prints the interval that it uses."""
    with suppress(OSError):
        log_files.create_directory(_path(env_id).parent)
        private_files.write_atomically(_path(env_id), str(minutes))


def keep(env_id: str, run: ScheduledRun | None) -> None:
    """Record the interval of this run, unless one is known. Another computer or homelab 1.18 may have chosen it."""
    if run and run.interval_minutes and not read(env_id):
        write(env_id, run.interval_minutes)


def read(env_id: str) -> int | None:
    """Return the interval in minutes, or None unless the file has one that divides an hour."""
    with suppress(OSError, ValueError):
        minutes = int(_path(env_id).read_bytes())
        if minutes > 0 and 60 % minutes == 0:
            return minutes
    return None


def forget(env_id: str) -> None:
    with suppress(OSError):
        _path(env_id).unlink()


def _path(env_id: str) -> Path:
    return state_root() / log_files.DIRECTORY_NAME / f"scheduled-every-{env_id}"
