"""The file that a backup writes, which takes more room with each step."""

from __future__ import annotations

import os
from dataclasses import dataclass
from errno import EFBIG, EIO, ENOSPC

from pvelab.proxmox.rules import filling, storages
from pvelab.proxmox.state import Node, World
from pvelab.shell.contents import Content, Hole
from pvelab.shell.files import Entry


@dataclass(frozen=True, slots=True)
class GrowingFile:
    """An open file. Its writer does not notice if it is removed or renamed."""

    world: World
    node: Node
    path: str
    entry: Entry
    limit_bytes: int | None

    def grow(self, size_bytes: int) -> None:
        """Write up to this size, or as much as fits. Raises OSError."""
        if storages.is_path_gone(self.world, self.node, self.path):
            raise _error(EIO)
        held_bytes = self.entry.content.size_bytes if self.entry.content else 0
        allowed_bytes = size_bytes if self.limit_bytes is None else min(size_bytes, self.limit_bytes)
        fitting_bytes = min(allowed_bytes, held_bytes + self.node.files.usage(self.path).available_bytes)
        self.replace(Hole(fitting_bytes, fitting_bytes))

        if fitting_bytes < allowed_bytes:
            for vm in self.world.vms.values():
                filling.pause_if_full(self.world, vm)
            raise _error(ENOSPC)
        if allowed_bytes < size_bytes:
            raise _error(EFBIG)

    def replace(self, content: Content) -> None:
        """Make this the content of the file."""
        self.node.files.keep(self.entry, content)


def create(world: World, node: Node, path: str, *, mode: int = 0o644, limit_bytes: int | None = None) -> GrowingFile:
    """Create or empty a file. Raises OSError."""
    if storages.is_path_gone(world, node, path):
        raise _error(EIO)
    node.files.write(path, b"", mode=mode)
    return GrowingFile(world, node, path, node.files.entry(path), limit_bytes)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
