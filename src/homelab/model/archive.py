"""One of the nightly backups that homelab has made of a VM."""

from collections.abc import Sequence
from typing import NamedTuple


class Archive(NamedTuple):
    """A listed backup with homelab's mark in its name."""

    volume: str
    host: str
    """The host on which a search for backups has found it."""
    vmid: int
    vm_mark: str
    """Tells its VM from others that have had the VMID."""
    saved_at: int
    """In Unix seconds."""
    size_bytes: int
    """In a store, this includes the blocks that it shares with others."""
    is_protected: bool = False

    @property
    def storage(self) -> str:
        return self.volume.partition(":")[0]

    @property
    def file_name(self) -> str:
        return self.volume.rpartition("/")[2]


History = Sequence[Archive]
"""The archives of one VM, newest first."""
