"""`homelab backup --list`: lists backups by their file names, without contacting Proxmox or needing a private key."""

from homelab.errors import ExitCode
from homelab.k3s_manager.backup import directory, retention
from homelab.k3s_manager.backup.retention import BackupFile
from homelab.model.settings import Config
from homelab.model.sizes import format_bytes
from homelab.report import Report
from homelab.runtime.durations import format_rough_duration
from homelab.state.vm_notes import format_time

HEADER = ("AGE", "SIZE", "FILE")
"""A file's name has its time, the command that it was taken before, and `.age` if it is encrypted."""


def run(settings: Config, report: Report, now: float) -> int:
    """Print the backups of all clusters by directory, oldest first. Fail if a backup directory is unavailable."""
    backups = retention.list_all_backups(settings, report.warn)
    code = ExitCode.FAILED if report.warnings else ExitCode.OK
    if report.is_json:
        entries = [_to_json(backup) for backup in backups]
        report.say_json({"exit_code": int(code), "backups": entries, "warnings": list(report.warnings)})
    elif backups:
        for parent in dict.fromkeys(backup.path.parent for backup in backups):
            report.say(f"Backups in {report.format_path(parent)}:")
            rows = [HEADER, *(_to_row(backup, now) for backup in backups if backup.path.parent == parent)]
            widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
            for row in rows:
                report.say_verbatim("  ".join(map(str.ljust, row, widths)).rstrip())
    else:
        report.say(f"No backups were found in {directory.locate(settings)}.")
    return code


def _to_row(backup: BackupFile, now: float) -> tuple[str, ...]:
    size_bytes = backup.read_size_bytes()
    age = format_rough_duration(now - backup.created_at) if backup.created_at <= now else "future"
    return age, "unknown" if size_bytes is None else format_bytes(size_bytes), backup.path.name


def _to_json(backup: BackupFile) -> dict[str, object]:
    return {
        "file": str(backup.path),
        "made_at": format_time(backup.created_at),
        "size_bytes": backup.read_size_bytes(),
        "encrypted": retention.has_encrypted_name(backup.path),
        "before": backup.purpose or None,
    }
