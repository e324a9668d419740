"""Earlier versions kept what a receiver of messages was told in one file, whichever `.env` it was about."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def take_over(shared: Path, own: Path) -> None:
    """Give that file to the first `.env` that has none of its own. If this fails, the receiver is told once more."""
    with suppress(OSError):
        if not own.exists():
            shared.rename(own)
