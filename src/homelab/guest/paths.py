"""How absolute paths in a VM lie to one another. Pure functions."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import PurePosixPath


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Is it one of the folders, or in one of them?"""
    return any(PurePosixPath(path).is_relative_to(one) for one in folders)


def with_parents(path: str) -> set[str]:
    """The path and all folders above it, up to `/`."""
    return {path, *map(str, PurePosixPath(path).parents)}
