"""File operations that run inside a real guest or VM, where only the standard library is available.

New files belong to root. The only permission that is checked is read access for other users.
"""

from __future__ import annotations

import os
import shutil
from errno import EACCES
from pathlib import Path


def exists(path: str) -> bool:
    return os.path.lexists(path)


def is_file(path: str) -> bool:
    return Path(path).is_file()


def is_folder(path: str) -> bool:
    return Path(path).is_dir()


def read_mode(path: str) -> int:
    return Path(path).stat().st_mode & 0o7777


def names(path: str) -> list[str]:
    return sorted(one.name for one in Path(path).iterdir())


def below(folder: str) -> list[str]:
    return sorted(map(str, Path(folder).rglob("*")))


def disk_usage(path: str) -> tuple[int, ...]:
    return tuple(shutil.disk_usage(path))


def read(path: str, user: str = "root") -> bytes:
    if user != "root" and not Path(path).stat().st_mode & 0o004:
        raise PermissionError(EACCES, os.strerror(EACCES), path)
    return Path(path).read_bytes()


def create(path: str, content: bytes, size_bytes: int, mode: int) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(content)
    os.truncate(path, size_bytes)
    Path(path).chmod(mode)


def write(path: str, content: bytes) -> None:
    Path(path).write_bytes(content)


def make_folder(path: str, *, mode: int = 0o755, parents: bool = False) -> None:
    Path(path).mkdir(mode, parents, exist_ok=parents)


def make_link(path: str, target: str) -> None:
    Path(path).symlink_to(target)


def change(path: str, *, mode: int) -> None:
    Path(path).chmod(mode)


def rename(old: str, new: str) -> None:
    Path(old).rename(new)


def remove_folder(path: str, *, tree: bool = False) -> None:
    (shutil.rmtree if tree else os.rmdir)(path)


def remove(path: str) -> None:
    Path(path).unlink()
