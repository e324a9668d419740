"""The files of a node."""

from __future__ import annotations

from collections.abc import Callable

from pvelab.shell.files import FileSystem, Usage

LOCAL_PATH = "/var/lib/vz"


class NodeFiles(FileSystem):
    """On a node that was installed on ZFS, `local` is a dataset, whose size depends on the rest of its pool."""

    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(now)
        self.fit_local: Callable[[Usage], None] | None = None
        """Gives the dataset its present size."""

    def balance(self) -> None:
        """Bring the sizes of `local` and of its pool up to date."""
        if self.fit_local:
            self.fit_local(super().usage(LOCAL_PATH))

    def usage(self, path: str) -> Usage:
        if path.startswith(LOCAL_PATH):
            self.balance()
        return super().usage(path)

    def has_room(self, path: str, needed_bytes: int) -> bool:
        if path.startswith(LOCAL_PATH):
            self.balance()
        return super().has_room(path, needed_bytes)
