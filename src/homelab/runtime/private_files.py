"""Writes files that only their owner can read, whatever the umask. Each is written completely or not at all."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO


def make_folder(folder: Path) -> None:
    """Create the folder and its missing parents, private as the XDG specification requires. Raises OSError."""
    for one in reversed((folder, *folder.parents)):
        if not one.is_dir():
            one.mkdir(mode=0o700, exist_ok=True)


def write_whole(path: Path, content: str | bytes) -> None:
    """Replace the file, so that after a power failure it has the old or the new content. Raises OSError."""
    with replacing(path, path.with_name(f".{path.name}.new")) as file:
        file.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def replacing(path: Path, new: Path, check: Callable[[Path], object] = lambda _: None) -> Iterator[BinaryIO]:
    """Write the file `new`, which takes the place of `path` once it is on the disk and `check` has not raised."""
    new.unlink(missing_ok=True)
    try:
        with open(new, "wb", opener=opener) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        check(new)
        new.replace(path)
    except Exception:
        with suppress(OSError):
            new.unlink()
        raise


def remove_older(folder: Path, time_of: Callable[[str], str], kept: int) -> None:
    """Delete files of this folder, but for those of the last `kept` times, which names show. Raises OSError."""
    files = list(folder.iterdir())
    old = sorted({time_of(file.name) for file in files})[:-kept]
    for file in files:
        if time_of(file.name) in old:
            file.unlink()


def write_new(path: Path, text: str) -> None:
    """Write a file that must not exist yet, and its folders. Raises OSError; then no partly written file is left."""
    make_folder(path.parent)
    with open(path, "x", encoding="utf-8", opener=opener) as file:
        try:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            path.unlink()
            raise


def opener(path: str, flags: int) -> int:
    """For open(): new files get the mode 0600."""
    return os.open(path, flags, 0o600)
