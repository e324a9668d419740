"""When the last scheduled run of each `.env` ended, and how. The record is kept with the logs."""

import json
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.errors import ExitCode
from homelab.model.health import HealthFinding
from homelab.model.run_result import SCHEDULE_PAUSED, TOKEN_REVOKED
from homelab.runtime import private_files
from homelab.state import log_files
from homelab.state.files import UNREADABLE, read_json
from homelab.state.schedule.findings import format_findings, parse_findings


class ScheduledRun(NamedTuple):
    """The result of a run with --cron."""

    ended_at: float
    exit_code: int
    log: Path | None
    """None if the run left no log."""
    interval_minutes: int | None = None
    """The value of --every, if the run had one."""
    has_seen_vms: bool = True
    why_no_repairs: str = ""
    """As in RunResult."""
    open_problems: tuple[HealthFinding, ...] = ()

    @property
    def is_schedule_paused(self) -> bool:
        return self.why_no_repairs == SCHEDULE_PAUSED

    @property
    def is_token_revoked(self) -> bool:
        return self.why_no_repairs == TOKEN_REVOKED


def write(directory: Path, env_id: str, run: ScheduledRun) -> None:
    """Record the run. A failure is ignored, because the record is only informational."""
    fields = {
        "ended_at": run.ended_at,
        "exit_code": run.exit_code,
        "log": run.log.name if run.log else "",
        "every": run.interval_minutes or 0,
        "has_seen_vms": run.has_seen_vms,
        "repair_limit": run.why_no_repairs,
        "open_problems": format_findings(run.open_problems),
    }
    with suppress(OSError):
        log_files.create_directory(directory)
        private_files.write_atomically(_path(directory, env_id), json.dumps(fields))


def read(directory: Path, env_id: str) -> ScheduledRun | None:
    """Return the last run, or None if there is no readable record."""
    try:
        fields = read_json(_path(directory, env_id))
        log = directory / fields["log"]
        exit_code = int(fields["exit_code"])
        return ScheduledRun(
            float(fields["ended_at"]),
            exit_code,
            log if log.is_file() else None,
            # Versions up to 1.14 did not store these.
            int(fields.get("every", 0)) or None,
            bool(fields.get("has_seen_vms", exit_code in (ExitCode.OK, ExitCode.PARTLY))),
            str(fields.get("repair_limit", "")),
            parse_findings(fields.get("open_problems", [])),  # since 1.19
        )
    except UNREADABLE:
        return None


def write_installation_time(directory: Path, env_id: str, now: float) -> None:
    """Record when the schedule was installed. A failure is ignored."""
    with suppress(OSError):
        log_files.create_directory(directory)
        private_files.write_atomically(_installation_path(directory, env_id), str(int(now)))


def read_installation_time(directory: Path, env_id: str) -> int | None:
    """Return when the schedule was installed, or None if there is no readable record."""
    with suppress(OSError, ValueError):
        return int(_installation_path(directory, env_id).read_bytes())
    return None


def forget(directory: Path, env_id: str) -> None:
    """Delete the records, if possible."""
    for path in (_path(directory, env_id), _installation_path(directory, env_id)):
        with suppress(OSError):
            path.unlink()


def _installation_path(directory: Path, env_id: str) -> Path:
    return directory / f"scheduled-since-{env_id}"


def _path(directory: Path, env_id: str) -> Path:
    return directory / f"last-scheduled-run-{env_id}.json"
