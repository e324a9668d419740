"""The two formats in one of homelab's archives: Proxmox's VMA stream, and the index that follows it.

An archive is an ordinary .vma.zst. Each cluster of a disk is a frame of its own, and zstd skips the last two frames:

    the details   for each page, the masks and the frames' checksums of its clusters; then a CRC-32
    the offsets   for each page, its disk, its number and the block at which each frame begins; then their size

The CRC-32 covers the archive's first block, the offsets and the details. Release 1.30 wrote only the offsets.

Source: vma_spec.txt of pve-qemu.
"""

import os
import struct
import zlib
from array import array
from collections import Counter
from collections.abc import Iterator
from typing import IO, BinaryIO, NamedTuple

from homelab.clients.proxmox.host_programs.frames import BLOCK_BYTES, MAX_CONTENT_BYTES, SKIPPED_HEADER, SKIPPED_MAGIC

CLUSTER_BLOCKS = 16
CLUSTER_BYTES = CLUSTER_BLOCKS * BLOCK_BYTES
MAX_PIECE_BYTES = MAX_CONTENT_BYTES // 2

VMA_MAGIC = b"VMA\0\0\0\0\1"
"""It ends with the version."""
VMA_START = struct.Struct(">8s40xI4xI")
"""The magic number, the offset of the names, and the size of the whole header."""
VMA_DISKS = slice(4096, 12288)
VMA_DISK = struct.Struct(">I4xQ16x")
"""Where its name is among the names, and its size. Its position in the table is its number."""
NAME_LENGTH_BYTES = 2
EXTENT_MAGIC = b"VMAE"
EXTENT_HEADER_BYTES = 512
EXTENT_ENTRIES_OFFSET = 40
EXTENT_ENTRY = struct.Struct(">HxBI")
"""The mask, the disk, and the number of the cluster."""
NO_DISK = 0

PAGE_CLUSTERS = 1024
OFFSETS_PAGE = struct.Struct(f"<II{4 * PAGE_CLUSTERS}s")
DETAILS_PAGE = struct.Struct(f"<{2 * PAGE_CLUSTERS}s{4 * PAGE_CLUSTERS}s")
INDEX_END = struct.Struct("<I")
MAX_PAGES = 1 << 16
"""An index of 4 TiB, which takes 640 MiB of memory."""


class UnreadableArchive(Exception):
    """Its message says why, as a clause about the archive."""


class Disk(NamedTuple):
    number: int
    size_bytes: int

    @property
    def cluster_count(self) -> int:
        return -(-self.size_bytes // CLUSTER_BYTES)


class Cluster(NamedTuple):
    disk: int
    number: int
    mask: int
    """A bit for each block that is stored. The others are zeros."""


def read_header(stream: IO[bytes]) -> bytes:
    """Return the VMA header at the start of the stream, or else its first bytes."""
    header = stream.read(VMA_START.size)
    if len(header) == VMA_START.size and header.startswith(VMA_MAGIC):
        header_bytes = min(VMA_START.unpack(header)[-1], MAX_PIECE_BYTES)
        header += stream.read(max(header_bytes - len(header), 0))
    return header


def parse_disks(header: bytes) -> dict[bytes, Disk]:
    """Return the disks by name, such as `drive-scsi0`. There are none unless this begins with a whole VMA header."""
    if len(header) < VMA_DISKS.stop or not header.startswith(VMA_MAGIC):
        return {}
    _, names_offset, header_bytes = VMA_START.unpack_from(header)
    names = header[names_offset:header_bytes]
    return {
        names[pointer + NAME_LENGTH_BYTES :].partition(b"\0")[0]: Disk(number, size_bytes)
        for number, (pointer, size_bytes) in enumerate(VMA_DISK.iter_unpack(header[VMA_DISKS]))
        if pointer and size_bytes
    }


class VmaStream:
    """Splits any input into pieces. Headers, and whatever is not understood, belong to no cluster."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.is_whole = False
        """Whether the input has ended, and was a VMA stream with as many clusters as its disks have."""

    def split(self) -> Iterator[tuple[Cluster | None, bytes]]:
        header = read_header(self._stream)
        yield None, header

        if disks := parse_disks(header):
            yield from self._split_extents(Counter({disk.number: disk.cluster_count for disk in disks.values()}))
        while piece := self._stream.read(MAX_PIECE_BYTES):
            yield None, piece

    def _split_extents(self, missing: Counter[int]) -> Iterator[tuple[Cluster | None, bytes]]:
        """Yield the pieces of each extent, until something else follows. `missing` counts each disk's clusters."""
        while header := self._stream.read(EXTENT_HEADER_BYTES):
            yield None, header
            if len(header) < EXTENT_HEADER_BYTES or not header.startswith(EXTENT_MAGIC):
                return
            for mask, disk, number in EXTENT_ENTRY.iter_unpack(header[EXTENT_ENTRIES_OFFSET:]):
                missing[disk] -= 1
                if not mask:
                    continue
                content = self._stream.read(mask.bit_count() * BLOCK_BYTES)
                yield Cluster(disk, number, mask), content
                if len(content) < mask.bit_count() * BLOCK_BYTES:
                    return

        del missing[NO_DISK]  # the unused entries of the extents
        self.is_whole = not any(missing.values())


class Entry(NamedTuple):
    """What the index says about a cluster."""

    offset: int
    mask: int
    checksum: int
    """It tells the cluster's frame from another intact one that has got into its place."""


class Page(NamedTuple):
    """The entries of adjacent clusters. A cluster of zeros has block 0."""

    blocks: "array[int]"
    masks: "array[int]"
    checksums: "array[int]"


class Index:
    """Where an archive has each cluster."""

    def __init__(self) -> None:
        self._pages: dict[int, dict[int, Page]] = {}
        """By their number, and then by their disk."""

    def add(self, cluster: Cluster, offset: int, checksum: int) -> None:
        number, position = divmod(cluster.number, PAGE_CLUSTERS)
        pages = self._pages.setdefault(number, {})
        if cluster.disk not in pages:
            pages[cluster.disk] = Page(*(array(kind, [0]) * PAGE_CLUSTERS for kind in "IHI"))
        page = pages[cluster.disk]
        page.blocks[position] = offset // BLOCK_BYTES
        page.masks[position] = cluster.mask
        page.checksums[position] = checksum

    def find(self, disk: int, cluster_number: int) -> Entry | None:
        """Return None for a cluster of zeros. The details must have been loaded."""
        number, position = divmod(cluster_number, PAGE_CLUSTERS)
        page = self._pages.get(number, {}).get(disk)
        if page is None or not page.blocks[position]:
            return None
        return Entry(page.blocks[position] * BLOCK_BYTES, page.masks[position], page.checksums[position])

    def list_offsets(self, cluster: Cluster) -> list[int]:
        """Return where the cluster may be, the likeliest first. Adding a disk to a VM can renumber its other disks."""
        number, position = divmod(cluster.number, PAGE_CLUSTERS)
        pages = self._pages.get(number, {})
        blocks = (pages[disk].blocks[position] for disk in sorted(pages, key=lambda disk: disk != cluster.disk))
        return [block * BLOCK_BYTES for block in blocks if block]

    def format_details(self, first_block: bytes) -> Iterator[bytes]:
        """Yield that frame in parts."""
        crc = zlib.crc32(first_block)
        pages = self._list_pages()
        yield SKIPPED_HEADER.pack(SKIPPED_MAGIC, len(pages) * DETAILS_PAGE.size + INDEX_END.size)
        for disk, number, page in pages:
            details = DETAILS_PAGE.pack(page.masks.tobytes(), page.checksums.tobytes())
            crc = zlib.crc32(OFFSETS_PAGE.pack(disk, number, page.blocks.tobytes()) + details, crc)
            yield details
        yield INDEX_END.pack(crc)

    def format_offsets(self) -> Iterator[bytes]:
        """Yield that frame in parts."""
        pages = self._list_pages()
        yield SKIPPED_HEADER.pack(SKIPPED_MAGIC, len(pages) * OFFSETS_PAGE.size + INDEX_END.size)
        for disk, number, page in pages:
            yield OFFSETS_PAGE.pack(disk, number, page.blocks.tobytes())
        yield INDEX_END.pack(len(pages) * OFFSETS_PAGE.size)

    def load_offsets(self, fd: int) -> None:
        """Add the offsets of an archive, which are only a hint without the details. Raises as `load` does."""
        start, count = _locate_offsets(fd)
        for place in range(count):
            disk, number, blocks = OFFSETS_PAGE.unpack(_read_part(fd, OFFSETS_PAGE, start, place))
            self._pages.setdefault(number, {})[disk] = Page(array("I", blocks), array("H"), array("I"))

    def load(self, fd: int) -> None:
        """Add the whole index of an archive. Raises UnreadableArchive or OSError."""
        offsets_start, count = _locate_offsets(fd)
        details_start = _locate_pages(fd, offsets_start - SKIPPED_HEADER.size, count * DETAILS_PAGE.size)

        crc = zlib.crc32(os.pread(fd, BLOCK_BYTES, 0))
        for place in range(count):
            offsets = _read_part(fd, OFFSETS_PAGE, offsets_start, place)
            details = _read_part(fd, DETAILS_PAGE, details_start, place)
            crc = zlib.crc32(offsets + details, crc)
            disk, number, blocks = OFFSETS_PAGE.unpack(offsets)
            masks, checksums = DETAILS_PAGE.unpack(details)
            page = Page(array("I", blocks), array("H", masks), array("I", checksums))
            self._pages.setdefault(number, {})[disk] = page

        if _read_part(fd, INDEX_END, details_start + count * DETAILS_PAGE.size) != INDEX_END.pack(crc):
            raise UnreadableArchive("its index is damaged")

    def _list_pages(self) -> list[tuple[int, int, Page]]:
        return [(disk, number, page) for number, pages in self._pages.items() for disk, page in pages.items()]


def _locate_offsets(fd: int) -> tuple[int, int]:
    """Return where the pages of the last frame begin, and how many there are."""
    end = os.fstat(fd).st_size
    (size,) = INDEX_END.unpack(_read_part(fd, INDEX_END, end - INDEX_END.size))
    start = _locate_pages(fd, end, size)
    if size > MAX_PAGES * OFFSETS_PAGE.size:
        raise UnreadableArchive("its index is too large")
    return start, size // OFFSETS_PAGE.size


def _locate_pages(fd: int, frame_end: int, size: int) -> int:
    """Return where the pages of an index frame begin, after checking that this frame is there."""
    start = frame_end - INDEX_END.size - size
    header = _read_part(fd, SKIPPED_HEADER, start - SKIPPED_HEADER.size)
    if SKIPPED_HEADER.unpack(header) != (SKIPPED_MAGIC, size + INDEX_END.size):
        raise UnreadableArchive("it has no complete index")
    return start


def _read_part(fd: int, layout: struct.Struct, start: int, place: int = 0) -> bytes:
    data = os.pread(fd, layout.size, start + place * layout.size) if start >= 0 else b""
    if len(data) < layout.size:
        raise UnreadableArchive("it has no complete index")
    return data
