"""Caches the latest scan of each VM's OS disk on this machine, because a VM that is down cannot be asked for it."""

import logging
from pathlib import Path
from typing import Any, NamedTuple

from homelab.errors import Failed
from homelab.state.files import UNREADABLE, read_json, short_hash, write_json

logger = logging.getLogger(__name__)


class CachedScan(NamedTuple):
    """A cached scan of an OS disk."""

    fetched_at: float
    """The Unix time at which the VM was queried."""
    result: Any
    """The scan as a JSON document, or None if the VM had none."""


class ScanCache(NamedTuple):
    """A directory with one file for each OS. Losing it only makes a plan less detailed, so errors are ignored."""

    directory: Path

    def load(self, os_id: str) -> CachedScan | None:
        try:
            document = read_json(self._path(os_id))
            return CachedScan(float(document["fetched_at"]), document["result"])
        except UNREADABLE:
            return None

    def save(self, os_id: str, scan: CachedScan) -> None:
        try:
            write_json(self._path(os_id), {"fetched_at": scan.fetched_at, "result": scan.result})
        except Failed as error:
            logger.info("cannot cache the scan of an OS disk: %s", error)

    def _path(self, os_id: str) -> Path:
        return self.directory / f"{short_hash(os_id)}.json"
