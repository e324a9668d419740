"""Writes files that only their owner can read, whatever the umask. Each is written completely or not at all."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO


def create_directory(directory: Path) -> None:
    """Create the directory and its missing parents with mode 0700, as the XDG specification requires.

    Raises OSError.
    """
    for path in reversed((directory, *directory.parents)):
        if not path.is_dir():
            path.mkdir(mode=0o700, exist_ok=True)


def write_atomically(path: Path, content: str | bytes) -> None:
    """Replace the file, so that after a power failure it has the old or the new content. Raises OSError."""
    with open_atomically(path, path.with_name(f".{path.name}.new")) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def replace_content(path: Path, text: str) -> None:
    """Give an existing file other content, and keep its owner, group and mode. Raises OSError."""
    before = path.stat()
    try:
        with open_atomically(path, path.with_name(f".{path.name}.new")) as file:
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
            os.fchmod(file.fileno(), before.st_mode)
            file.write(text.encode())
    except PermissionError:  # only root may give a file away, so overwrite it in place, as kubectl does
        with path.open("r+b") as file:
            file.truncate(file.write(text.encode()))


@contextmanager
def open_atomically(path: Path, new: Path, check: Callable[[Path], object] = lambda _: None) -> Iterator[BinaryIO]:
    """Yield the temporary file `new` for writing.

    Once it is flushed to disk and passes `check`, rename it to `path`.
    """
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


def write_new(path: Path, text: str) -> None:
    """Write a file that must not exist yet, creating its directories. Raises OSError, and leaves no partial file."""
    create_directory(path.parent)
    with open(path, "x", encoding="utf-8", opener=opener) as file:
        try:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            path.unlink()
            raise


def opener(path: str, flags: int) -> int:
    """Open a file, creating it with mode 0600 if necessary. Pass this as the `opener` of open()."""
    return os.open(path, flags, 0o600)
