"""Migrates the notification state of earlier versions."""

from contextlib import suppress
from pathlib import Path


def migrate_shared_file(shared_path: Path, env_path: Path) -> None:
    """Give the file that all `.env` files used to share to the first one that has none.

    If this fails, the target is notified once more.
    """
    with suppress(OSError):
        if not env_path.exists():
            shared_path.rename(env_path)


def drop_script_output(unsent: str) -> str:
    """Return an undelivered message, or a substitute if it quotes a setup script, as versions up to 1.8 did."""
    if "its output ends with:" in " ".join(unsent.split()):
        return "A setup script failed in an earlier run. The log of that run has the details."
    return unsent
