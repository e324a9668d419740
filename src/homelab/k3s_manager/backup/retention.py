"""Manages one cluster's backup files: their names, when the next one is due, and which ones expire."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.context import Context
from homelab.k3s_manager.backup import directory
from homelab.model import DAY_S, KnownCluster
from homelab.runtime import private_files
from homelab.state.vm_notes import format_time, parse_time

DUE_AFTER_S = 20 * 3600
KEPT_DAYS = 7
KEPT_WEEKS = 4
NAME = re.compile(r"homelab-(?P<home>[0-9a-f]{8})-(?P<day>[\d-]{10})T(?P<time>[\d-]{8})Z\.tar\.gz(?P<part>\.part)?")


class BackupFile(NamedTuple):
    """A backup file. It passed verification, since it gets its final name only afterwards."""

    made_at: float
    """In Unix seconds."""
    path: Path


class BackupSeries(NamedTuple):
    """The backups in `folder` that have the ID `home` in their name. Other files there are never touched."""

    folder: Path
    home: str

    def path_at(self, now: float) -> Path:
        return self.folder / f"homelab-{self.home}-{format_time(now).replace(':', '-')}.tar.gz"

    def files(self) -> list[BackupFile]:
        """List the complete backups, oldest first. Raises HomelabError."""
        complete = [(match, path) for match, path in self._matching_files() if not match["part"]]
        times = [(parse_time(f"{match['day']}T{match['time'].replace('-', ':')}Z"), path) for match, path in complete]
        return sorted(BackupFile(made_at, path) for made_at, path in times if made_at is not None)

    def parts(self) -> list[Path]:
        """List the partial files that killed runs left behind. Raises HomelabError."""
        return [path for match, path in self._matching_files() if match["part"]]

    def last(self, now: float) -> BackupFile | None:
        """Return the latest backup. Future dates are ignored, or a clock that was once wrong would stop all backups."""
        return max((file for file in self.files() if file.made_at <= now), default=None)

    def _matching_files(self) -> list[tuple[re.Match[str], Path]]:
        matches = ((NAME.fullmatch(path.name), path) for path in directory.list_entries(self.folder))
        return [(match, path) for match, path in matches if match and match["home"] == self.home]


def series_of(context: Context, cluster: KnownCluster) -> BackupSeries:
    """Return the backups of this k3s cluster on this Proxmox.

    A recreated cluster never prunes the old one's backups.
    """
    identity = f"{context.folder.name}\n{cluster.uid or cluster.ca_hash}"
    return BackupSeries(directory.locate(context.config), hashlib.sha256(identity.encode()).hexdigest()[:8])


def prepare(context: Context, series: BackupSeries) -> None:
    """Delete partial files from killed runs and check that the directory is writable. Raises HomelabError."""
    directory.prepare(context.config, is_dry_run=context.is_dry_run)
    if context.is_dry_run:
        return
    trial = Path(f"{series.path_at(context.clock.now())}.part")
    try:
        for part in series.parts():
            part.unlink(missing_ok=True)
        private_files.write_new(trial, "\n")
        trial.unlink()
    except OSError as error:
        raise directory.unusable_error(series.folder, error) from error


def is_due(last: BackupFile | None, now: float) -> bool:
    return last is None or now - last.made_at >= DUE_AFTER_S


def find_expired(files: Sequence[BackupFile], now: float) -> list[BackupFile]:
    """Return the backups to delete.

    All backups from the last 7 days that have any are kept, and so is the newest of each of the 4 weeks before them.
    Days without a backup do not count, so a long pause deletes nothing. Files dated in the future are kept.
    """
    past = sorted(file for file in files if file.made_at <= now)
    days = sorted({file.made_at // DAY_S for file in past})[-KEPT_DAYS:]
    older = [file for file in past if file.made_at // DAY_S not in days]
    newest_of_week = {file.made_at // (7 * DAY_S): file for file in older}
    weekly = list(newest_of_week.values())[-KEPT_WEEKS:]
    return [file for file in older if file not in weekly]
