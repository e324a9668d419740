"""The files of a real guest for the emulator's k3s: those methods of pvelab.shell.files.FileSystem that it uses."""

from __future__ import annotations

import functools
import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from errno import EACCES
from pathlib import Path
from typing import Any

from pvelab.shell.contents import Content, Hole, Memory
from pvelab.shell.files import Mounted, Usage
from real.container import call_libc

_CLONE_FS = 0x200


@dataclass(frozen=True)
class Entry:
    path: str
    mode: int


def _inside(method: Callable[..., Any]) -> Callable[..., Any]:
    """Run a method in a thread that is confined to the guest's root directory, so that no symlink can escape."""

    @functools.wraps(method)
    def run(self: RealFiles, *arguments: Any, **named: Any) -> Any:
        return self.thread.submit(method, self, *arguments, **named).result()

    return run


def _enter(pid: int) -> None:
    call_libc("unshare", _CLONE_FS)
    os.chroot(f"/proc/{pid}/root")
    os.chdir("/")
    os.umask(0o022)


class RealFiles:
    """New files belong to root. The only permission that is checked is read access for other users."""

    def __init__(self, pid: int) -> None:
        self.thread = ThreadPoolExecutor(1, initializer=_enter, initargs=(pid,))

    def close(self) -> None:
        self.thread.shutdown()

    @_inside
    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    @_inside
    def is_file(self, path: str) -> bool:
        return Path(path).is_file()

    @_inside
    def is_folder(self, path: str) -> bool:
        return Path(path).is_dir()

    @_inside
    def entry(self, path: str) -> Entry:
        return Entry(path, Path(path).stat().st_mode & 0o7777)

    @_inside
    def names(self, path: str) -> list[str]:
        return sorted(one.name for one in Path(path).iterdir())

    @_inside
    def below(self, folder: str) -> list[str]:
        return sorted(map(str, Path(folder).rglob("*")))

    @_inside
    def usage(self, path: str) -> Usage:
        total, _, free = shutil.disk_usage(path)
        return Usage(Mounted("", "ext4", path, total), total, total - free)

    @_inside
    def read(self, path: str, user: str = "root") -> bytes:
        if user != "root" and not Path(path).stat().st_mode & 0o004:
            raise PermissionError(EACCES, os.strerror(EACCES), path)
        return Path(path).read_bytes()

    def content(self, path: str) -> Content:
        return Memory(self.read(path))

    @_inside
    def provide(self, path: str, content: bytes | Hole = b"", *, mode: int = 0o644) -> None:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_bytes(b"" if isinstance(content, Hole) else content)
        if isinstance(content, Hole):
            os.truncate(path, content.size_bytes)
        Path(path).chmod(mode)

    @_inside
    def write(self, path: str, content: bytes) -> None:
        Path(path).write_bytes(content)

    def keep(self, file: Entry, content: Content) -> None:
        self.write(file.path, content.data())

    @_inside
    def make_folder(self, path: str, *, mode: int = 0o755, parents: bool = False) -> None:
        Path(path).mkdir(mode, parents, exist_ok=parents)

    @_inside
    def make_link(self, path: str, target: str) -> None:
        Path(path).symlink_to(target)

    @_inside
    def change(self, path: str, *, mode: int) -> None:
        Path(path).chmod(mode)

    @_inside
    def rename(self, old: str, new: str) -> None:
        Path(old).rename(new)

    @_inside
    def remove_folder(self, path: str, *, tree: bool = False) -> None:
        (shutil.rmtree if tree else os.rmdir)(path)

    @_inside
    def remove(self, path: str) -> None:
        Path(path).unlink()
