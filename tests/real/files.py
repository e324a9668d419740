"""The files of a real guest for the emulator's k3s: those methods of pvelab.shell.files.FileSystem that it uses."""

from __future__ import annotations

import functools
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from pvelab.shell.contents import Content, Hole, Memory
from pvelab.shell.files import Mounted, Usage
from real import file_operations
from real.container import call_libc

_CLONE_FS = 0x200


@dataclass(frozen=True)
class Entry:
    path: str
    mode: int


class GuestFiles(ABC):
    """Also has each function of `file_operations` as a method."""

    @abstractmethod
    def call(self, operation: str, *arguments: Any, **named: Any) -> Any:
        """Run a function of `file_operations` in the guest. Raises OSError."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if not hasattr(file_operations, name):
            raise AttributeError(name)
        return functools.partial(self.call, name)

    def entry(self, path: str) -> Entry:
        return Entry(path, self.read_mode(path))

    def usage(self, path: str) -> Usage:
        total, _, free = self.disk_usage(path)
        return Usage(Mounted("", "ext4", path, total), total, total - free)

    def content(self, path: str) -> Content:
        return Memory(self.read(path))

    def provide(self, path: str, content: bytes | Hole = b"", *, mode: int = 0o644) -> None:
        if isinstance(content, Hole):
            self.create(path, b"", content.size_bytes, mode)
        else:
            self.create(path, content, len(content), mode)

    def keep(self, file: Entry, content: Content) -> None:
        self.write(file.path, content.data())


def _enter(pid: int) -> None:
    call_libc("unshare", _CLONE_FS)
    os.chroot(f"/proc/{pid}/root")
    os.chdir("/")
    os.umask(0o022)


class RealFiles(GuestFiles):
    """Works in a thread that is confined to a container's root directory, so that no symlink can escape."""

    def __init__(self, pid: int) -> None:
        self.thread = ThreadPoolExecutor(1, initializer=_enter, initargs=(pid,))

    def close(self) -> None:
        self.thread.shutdown()

    def call(self, operation: str, *arguments: Any, **named: Any) -> Any:
        return self.thread.submit(getattr(file_operations, operation), *arguments, **named).result()
