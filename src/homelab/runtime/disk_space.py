"""Keeps downloads from filling a disk. On a Proxmox host, a full root disk would also make /etc/pve unwritable."""

import errno
import shutil
from pathlib import Path

RESERVE_BYTES = 512 * 1024**2
RESERVE_SHARE = 0.05
"""A small disk keeps only this share of its size free."""


def read_free_bytes(directory: Path) -> int:
    return shutil.disk_usage(directory).free


def require_room(directory: Path, size_bytes: int) -> None:
    """Raise OSError unless this much can be written to the directory without using the reserve."""
    usage = shutil.disk_usage(directory)
    reserve_bytes = min(RESERVE_BYTES, int(usage.total * RESERVE_SHARE))
    if usage.total and usage.free - size_bytes < reserve_bytes:  # some network shares report no size
        why = f"less than {reserve_bytes // 1024**2} MiB of disk space would be left"
        raise OSError(errno.ENOSPC, why)
