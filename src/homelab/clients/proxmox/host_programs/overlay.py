"""Makes a saved drive writable, so that ext4 can replay its journal. What is written stays in memory."""

from homelab.clients.proxmox.host_programs.formats import UnreadableArchive
from homelab.clients.proxmox.host_programs.frames import BLOCK_BYTES
from homelab.clients.proxmox.host_programs.saved_drive import SavedDrive

MAX_WRITTEN_BYTES = 1 << 30
"""The size of the largest journal that mkfs.ext4 makes by default."""


class Overlay:
    """A drive, and the blocks that have been written over it."""

    def __init__(self, drive: SavedDrive) -> None:
        self._drive = drive
        self._written: dict[int, bytes] = {}
        """By their offset."""
        self.size_bytes = drive.size_bytes

    def read(self, offset: int, size: int) -> bytes:
        """Return these bytes, or fewer at the end of the drive."""
        first = offset - offset % BLOCK_BYTES
        starts = range(first, offset + size, BLOCK_BYTES)
        if self._written.keys().isdisjoint(starts):
            return self._drive.read(offset, size)
        return b"".join(map(self._read_block, starts))[offset - first : offset - first + size]

    def write(self, offset: int, data: bytes) -> None:
        """Raises UnreadableArchive beyond the end of the drive, or the limit of the memory."""
        end = offset + len(data)
        if end > self.size_bytes:
            raise UnreadableArchive("its file system is larger than its drive")

        first = offset - offset % BLOCK_BYTES
        blocks = self.read(first, offset - first) + data + self.read(end, -end % BLOCK_BYTES)
        for start in range(0, len(blocks), BLOCK_BYTES):
            self._written[first + start] = blocks[start : start + BLOCK_BYTES]
        if len(self._written) * BLOCK_BYTES > MAX_WRITTEN_BYTES:
            raise UnreadableArchive(f"the journal of its file system changes more than {MAX_WRITTEN_BYTES >> 20} MiB")

    def _read_block(self, offset: int) -> bytes:
        return self._written.get(offset) or self._drive.read(offset, BLOCK_BYTES)
