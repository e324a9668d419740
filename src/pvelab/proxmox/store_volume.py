"""A thin volume with XFS, in which an archive shares its unchanged blocks with the one from which it was written."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from pvelab.shell.files import Entry

CHANGED_BYTES_PER_S = 0.3 * (1 << 30) / 86_400
"""How much of its disks each VM is taken to overwrite. The emulator does not know which blocks it has written."""
COMMIT_S = 30
DISCARD_S = 6
"""The blocks of a deleted file return to the pool this long after XFS has committed its log, which `sync` forces."""


def pad(size_bytes: int) -> int:
    """Return the size of one of homelab's archives, where each 64 KiB that do not compress take another block."""
    return size_bytes * 17 // 16


@dataclass(slots=True, eq=False)
class StoreVolume:
    """Its files are among those of its node, below its mount point."""

    pool: str
    """The name of the storage whose pool it is in."""
    name: str
    """Such as `pve/homelab-backups-data`."""
    is_mounted: bool = True
    shares_blocks: bool = True
    """False while every block of the VMs changes between two backups."""
    snapshots: list[str] = field(default_factory=list)
    families: dict[float, float] = field(default_factory=dict)
    """For each file, the first of those with which it shares blocks. Both are given by their time of birth."""
    held_bytes: int = 0
    held_until: float = 0.0
    """Until then, or while there is a snapshot, the pool counts at least `held_bytes`."""

    def add(self, file: Entry, previous: Entry | None) -> None:
        """Let a new file share the blocks of this one."""
        self.families[file.born] = self.families.get(previous.born, previous.born) if previous else file.born

    def measure(self, files: Iterable[Entry]) -> int:
        """Return the room that these files take together."""
        by_family = defaultdict(list)
        for file in sorted(files, key=lambda one: one.born):
            if file.content:
                by_family[self.families.get(file.born, file.born)].append((file.born, file.content.allocated_bytes))

        used_bytes = 0
        for family in by_family.values():
            before_at, before_bytes = 0.0, 0
            for born, size_bytes in family:
                changed_bytes = min(size_bytes, before_bytes, int((born - before_at) * CHANGED_BYTES_PER_S))
                used_bytes += max(size_bytes - before_bytes, 0) + changed_bytes
                before_at, before_bytes = born, size_bytes
        return used_bytes
