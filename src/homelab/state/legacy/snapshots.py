"""The etcd snapshots that `upgrade` saved in the state directory before it took ordinary backups."""

import re
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

NAME = re.compile(r"(?P<release>v\d+\.\d+\.\d+\+k3s\d+)-(?P<time>.{19}Z)")


class UpgradeSnapshot(NamedTuple):
    """An etcd snapshot. The token that decrypts it is in a second file."""

    created_at: float
    path: Path
    release: str

    @property
    def token_file(self) -> Path:
        return self.path.with_name(f"{self.path.name}.token")


def parse_name(path: Path) -> UpgradeSnapshot | None:
    """Return what the file name says about a snapshot, or None if it is not the name of one."""
    match = NAME.fullmatch(path.name)
    if match is None:
        return None
    try:
        created_at = datetime.strptime(match["time"], "%Y-%m-%dT%H-%M-%S%z").timestamp()
    except ValueError:
        return None
    return UpgradeSnapshot(created_at, path, match["release"])


def find_newest(state_dir: Path) -> UpgradeSnapshot | None:
    return max(filter(None, map(parse_name, state_dir.glob("snapshots/*"))), default=None)
