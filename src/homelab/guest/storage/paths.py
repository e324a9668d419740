"""Compares absolute paths in a VM. Pure functions."""

from collections.abc import Iterable
from pathlib import PurePosixPath


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Check whether the path is one of the directories or lies below one of them."""
    return any(PurePosixPath(path).is_relative_to(directory) for directory in directories)


def with_parents(path: str) -> set[str]:
    """Return the path and all of its parent directories, including `/`."""
    return {path, *map(str, PurePosixPath(path).parents)}
