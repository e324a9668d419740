"""Migrates the notification state of earlier versions, which shared one file per target among all `.env` files."""

from contextlib import suppress
from pathlib import Path


def migrate_shared_file(shared_path: Path, env_path: Path) -> None:
    """Rename the shared file for the first `.env` that has none. If this fails, the target is notified once more."""
    with suppress(OSError):
        if not env_path.exists():
            shared_path.rename(env_path)
