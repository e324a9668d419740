"""The backup files of one home: where they are, when the next one is due, and which ones are deleted."""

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
from homelab.state.vm_notes import read_stamp, stamp

DUE_AFTER_S = 20 * 3600
KEPT_DAYS = 7
KEPT_WEEKS = 4
NAME = re.compile(r"homelab-(?P<home>[0-9a-f]{8})-(?P<day>[\d-]{10})T(?P<time>[\d-]{8})Z\.tar\.gz(?P<part>\.part)?")


class Kept(NamedTuple):
    """A backup file, which has passed its check since it has its name. `made_at` is in Unix seconds."""

    made_at: float
    path: Path


class Series(NamedTuple):
    """The backups in `folder` that have `home` in their name. No other file there is touched."""

    folder: Path
    home: str

    def path_at(self, now: float) -> Path:
        return self.folder / f"homelab-{self.home}-{stamp(now).replace(':', '-')}.tar.gz"

    def files(self) -> list[Kept]:
        """The oldest first. Raises HomelabError."""
        whole = [(found, path) for found, path in self._named() if not found["part"]]
        times = [(read_stamp(f"{found['day']}T{found['time'].replace('-', ':')}Z"), path) for found, path in whole]
        return sorted(Kept(at, path) for at, path in times if at is not None)

    def parts(self) -> list[Path]:
        """What killed runs have left. Raises HomelabError."""
        return [path for found, path in self._named() if found["part"]]

    def last(self, now: float) -> Kept | None:
        """Files from the future do not count, or a clock that was wrong once would stop all backups."""
        return max((one for one in self.files() if one.made_at <= now), default=None)

    def _named(self) -> list[tuple[re.Match[str], Path]]:
        matches = ((NAME.fullmatch(path.name), path) for path in directory.listed(self.folder))
        return [(found, path) for found, path in matches if found and found["home"] == self.home]


def series_of(context: Context, cluster: KnownCluster) -> Series:
    """A home is one k3s cluster on one Proxmox: a cluster that is made anew never deletes the old one's backups."""
    home = f"{context.folder.name}\n{cluster.uid or cluster.ca_hash}"
    return Series(directory.of(context.config), hashlib.sha256(home.encode()).hexdigest()[:8])


def prepare(context: Context, series: Series) -> None:
    """Delete what killed runs have left, and try to write a .part file. Raises HomelabError if that fails."""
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
        raise directory.unusable(series.folder, error) from error


def is_due(last: Kept | None, now: float) -> bool:
    return last is None or now - last.made_at >= DUE_AFTER_S


def expired(files: Sequence[Kept], now: float) -> list[Kept]:
    """All but those of the last 7 days that have any, and the newest of each of 4 weeks before them.

    Days without a backup do not count, so that a long pause deletes nothing. Files from the future stay.
    """
    past = sorted(one for one in files if one.made_at <= now)
    days = sorted({one.made_at // DAY_S for one in past})[-KEPT_DAYS:]
    older = [one for one in past if one.made_at // DAY_S not in days]
    newest_of_week = {one.made_at // (7 * DAY_S): one for one in older}
    return [one for one in older if one not in list(newest_of_week.values())[-KEPT_WEEKS:]]
