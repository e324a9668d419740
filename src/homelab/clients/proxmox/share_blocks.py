"""Writes a backup as an archive that shares its unchanged blocks with the previous one. It runs on a Proxmox host.

    zstd -dc | python3 -I -c SOURCE PART PREVIOUS MIN_FREE_BYTES

PART becomes an ordinary .vma.zst, which unpacks to exactly the input and needs no other file. Each cluster of a disk is
a zstd frame of its own, padded to whole blocks. If PREVIOUS has the very same bytes, the file system shares them. So a
wrong guess about the stream, or a missing or damaged PREVIOUS, costs only room.

The exit code is 28 if the archive would leave less than MIN_FREE_BYTES free.

Sources: vma.h of pve-qemu, and RFC 8878.
"""

import ctypes
import errno
import os
import struct
import sys
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import BinaryIO, NamedTuple

BLOCK_BYTES = 4096
"""The size of a block in both vma and XFS. A cluster has up to 16."""
MAX_PIECE_BYTES = 1 << 20
MAX_BATCH_NEW_BYTES = 8 << 20
"""No more than this is on its way to the drive, so the guests never wait long for it."""
MAX_BATCH_BYTES = 128 << 20

VMA_MAGIC = b"VMA\0"
VMA_START = struct.Struct(">4s52xI")
"""The magic number, and the size of the whole header."""
EXTENT_MAGIC = b"VMAE"
EXTENT_HEADER_BYTES = 512
EXTENT_ENTRIES_OFFSET = 40
EXTENT_ENTRY = struct.Struct(">HxBI")
"""A bit for each block that follows, the disk, and the number of the cluster."""

SKIPPED_MAGIC = 0x184D2A50
SKIPPED_HEADER = struct.Struct("<II")
ZSTD_LEVEL_OPTION = 100
ZSTD_CHECKSUM_OPTION = 201

PAGE_CLUSTERS = 1024
PAGE = struct.Struct(f"<II{4 * PAGE_CLUSTERS}s")
"""The disk, the number of the page, and the block at which the frame of each of its clusters begins."""
INDEX_END = struct.Struct("<I")
"""The size of all pages."""


class Cluster(NamedTuple):
    disk: int
    number: int


def split(stream: BinaryIO) -> Iterator[tuple[Cluster | None, bytes]]:
    """Yield the whole stream in pieces. Headers, and anything that is not understood, belong to no cluster."""
    start = stream.read(VMA_START.size)
    yield None, start

    if len(start) == VMA_START.size and start.startswith(VMA_MAGIC):
        left_bytes = VMA_START.unpack(start)[1] - len(start)
        while left_bytes > 0 and (piece := stream.read(min(left_bytes, MAX_PIECE_BYTES))):
            left_bytes -= len(piece)
            yield None, piece
        yield from split_extents(stream)

    while piece := stream.read(MAX_PIECE_BYTES):
        yield None, piece


def split_extents(stream: BinaryIO) -> Iterator[tuple[Cluster | None, bytes]]:
    """Yield the pieces of each extent, until something else follows."""
    while True:
        header = stream.read(EXTENT_HEADER_BYTES)
        yield None, header
        if len(header) < EXTENT_HEADER_BYTES or not header.startswith(EXTENT_MAGIC):
            return
        for mask, disk, number in EXTENT_ENTRY.iter_unpack(header[EXTENT_ENTRIES_OFFSET:]):
            if mask:
                yield Cluster(disk, number), stream.read(mask.bit_count() * BLOCK_BYTES)


def join_headers(pieces: Iterator[tuple[Cluster | None, bytes]]) -> Iterator[tuple[Cluster | None, bytes]]:
    """Yield the pieces, with adjacent headers as one. An empty part of a disk has many, and each would take a block."""
    headers = bytearray()
    for cluster, piece in pieces:
        if headers and (cluster or len(headers) >= MAX_PIECE_BYTES):
            yield None, bytes(headers)
            headers.clear()
        if cluster:
            yield cluster, piece
        else:
            headers += piece
    yield None, bytes(headers)


def format_skipped_frame(content: bytes) -> bytes:
    """Return a frame that zstd ignores."""
    return SKIPPED_HEADER.pack(SKIPPED_MAGIC, len(content)) + content


def drop_cache(fd: int) -> None:
    """Free the memory in which the host has cached this file."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # type: ignore[attr-defined, unused-ignore]


class Compressor:
    """Makes zstd frames with a checksum. Python has no zstd before 3.14, but apt itself needs this library."""

    def __init__(self) -> None:
        self._zstd = ctypes.CDLL("libzstd.so.1")
        self._zstd.ZSTD_createCCtx.restype = ctypes.c_void_p
        self._zstd.ZSTD_compress2.restype = ctypes.c_ssize_t
        self._zstd.ZSTD_compress2.argtypes = (ctypes.c_void_p, *(ctypes.c_char_p, ctypes.c_size_t) * 2)
        self._context = ctypes.c_void_p(self._zstd.ZSTD_createCCtx())
        self._zstd.ZSTD_CCtx_setParameter(self._context, ZSTD_LEVEL_OPTION, 1)
        self._zstd.ZSTD_CCtx_setParameter(self._context, ZSTD_CHECKSUM_OPTION, 1)
        self._buffer = ctypes.create_string_buffer(3 * MAX_PIECE_BYTES)  # joined headers are below two pieces

    def compress(self, piece: bytes) -> bytes:
        """Return the frame of this piece, padded to whole blocks."""
        size = self._zstd.ZSTD_compress2(self._context, self._buffer, len(self._buffer), piece, len(piece))
        if size < 0:
            raise OSError(errno.EIO, f"libzstd has failed with code {-size}")
        padding = bytes(-(size + SKIPPED_HEADER.size) % BLOCK_BYTES)
        return ctypes.string_at(self._buffer, size) + format_skipped_frame(padding)


class Index:
    """Where an archive has the frame of each cluster. It is the last frame of that archive, and only a hint."""

    def __init__(self) -> None:
        self._pages: dict[int, dict[int, array[int]]] = {}
        """By their number, and then by their disk."""

    def add(self, cluster: Cluster, offset: int) -> None:
        number, position = divmod(cluster.number, PAGE_CLUSTERS)
        pages = self._pages.setdefault(number, {})
        if cluster.disk not in pages:
            pages[cluster.disk] = array("I", [0]) * PAGE_CLUSTERS
        pages[cluster.disk][position] = offset // BLOCK_BYTES

    def list_offsets(self, cluster: Cluster) -> list[int]:
        """Return where the cluster may be, the likeliest first. Adding a disk to a VM can renumber its other disks."""
        number, position = divmod(cluster.number, PAGE_CLUSTERS)
        pages = self._pages.get(number, {})
        disks = sorted(pages, key=lambda disk: disk != cluster.disk)
        return [pages[disk][position] * BLOCK_BYTES for disk in disks if pages[disk][position]]

    def format(self) -> Iterator[bytes]:
        """Yield the frame in parts."""
        size = PAGE.size * sum(len(pages) for pages in self._pages.values())
        yield SKIPPED_HEADER.pack(SKIPPED_MAGIC, size + INDEX_END.size)
        for number, pages in self._pages.items():
            for disk, page in pages.items():
                yield PAGE.pack(disk, number, page.tobytes())
        yield INDEX_END.pack(size)

    def load(self, fd: int) -> None:
        """Add the index with which this file ends, if it has one. Raises OSError or struct.error if it is damaged."""
        end = os.fstat(fd).st_size - INDEX_END.size
        (size,) = INDEX_END.unpack(os.pread(fd, INDEX_END.size, end))
        header = os.pread(fd, SKIPPED_HEADER.size, end - size - SKIPPED_HEADER.size)
        if SKIPPED_HEADER.unpack(header) != (SKIPPED_MAGIC, size + INDEX_END.size):
            return
        for offset in range(end - size, end, PAGE.size):
            disk, number, page = PAGE.unpack(os.pread(fd, PAGE.size, offset))
            self._pages.setdefault(number, {})[disk] = array("I", page)


@dataclass
class Run:
    """Adjacent frames that both archives have."""

    old_offset: int
    offset: int
    size: int


@dataclass
class Batch:
    """A part of the new file that is still in memory."""

    start: int
    end: int
    runs: list[Run] = field(default_factory=list)
    new_frames: dict[int, bytes] = field(default_factory=dict)
    new_bytes: int = 0

    def add(self, frame: bytes, old_offset: int | None) -> None:
        """Append the frame, which the previous archive has at `old_offset`, if at all."""
        if old_offset is None:
            self.new_frames[self.end] = frame
            self.new_bytes += len(frame)
        elif self._continues_run(old_offset):
            self.runs[-1].size += len(frame)
        else:
            self.runs.append(Run(old_offset, self.end, len(frame)))
        self.end += len(frame)

    @property
    def is_full(self) -> bool:
        return self.new_bytes >= MAX_BATCH_NEW_BYTES or self.end - self.start >= MAX_BATCH_BYTES

    def _continues_run(self, old_offset: int) -> bool:
        if not self.runs:
            return False
        run = self.runs[-1]
        return run.offset + run.size == self.end and run.old_offset + run.size == old_offset


class Archive:
    """The new file. One batch is written while the next is compressed."""

    def __init__(self, fd: int, old_fd: int, min_free_bytes: int) -> None:
        self._fd = fd
        self._old_fd = old_fd
        self._min_free_bytes = min_free_bytes
        self._old_index = Index()
        with suppress(OSError, struct.error):
            drop_cache(old_fd)  # the drive may have lost what the cache still has
            self._old_index.load(old_fd)

    def write(self, frames: Iterator[tuple[Cluster | None, bytes]]) -> None:
        batches = self._collect(frames)
        with ThreadPoolExecutor(max_workers=1) as thread:
            writing = thread.submit(self._flush, next(batches))
            for batch in batches:
                writing.result()
                writing = thread.submit(self._flush, batch)
            writing.result()

    def _collect(self, frames: Iterator[tuple[Cluster | None, bytes]]) -> Iterator[Batch]:
        """Yield the frames in batches, followed by their index."""
        index = Index()
        ending = ((None, part) for part in index.format())  # formatted only once all frames have been added
        batch = Batch(0, 0)
        for cluster, frame in chain(frames, ending):
            if cluster:
                index.add(cluster, batch.end)
            batch.add(frame, self._find(frame, cluster) if cluster else None)
            if batch.is_full:
                yield batch
                batch = Batch(batch.end, batch.end)
        yield batch

    def _find(self, frame: bytes, cluster: Cluster) -> int | None:
        """Return where the previous archive has exactly these bytes."""
        for offset in self._old_index.list_offsets(cluster):
            with suppress(OSError):  # a bad sector is not inherited
                if os.pread(self._old_fd, len(frame), offset) == frame:
                    return offset
        return None

    def _flush(self, batch: Batch) -> None:
        """Put the batch on the drive. A thin pool does not count what is still in the cache."""
        room = os.fstatvfs(self._fd)
        if room.f_bavail * room.f_frsize - batch.new_bytes < self._min_free_bytes:
            raise OSError(errno.ENOSPC, "The backup needs more room than it may take")

        # XFS allocates ahead for a write that extends a file, which would scatter small writes over a thin pool.
        os.ftruncate(self._fd, batch.end)
        for run in batch.runs:
            self._share(run)
        for offset, frame in batch.new_frames.items():
            if os.pwrite(self._fd, frame, offset) < len(frame):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.fsync(self._fd)

        drop_cache(self._fd)
        with suppress(OSError):
            drop_cache(self._old_fd)

    def _share(self, run: Run) -> None:
        size = os.copy_file_range(  # type: ignore[attr-defined, unused-ignore]
            self._old_fd, self._fd, run.size, run.old_offset, run.offset
        )
        if size < run.size:
            raise OSError(errno.EIO, "The blocks of the previous archive could not be shared")


def write_archive(stream: BinaryIO, part: str, previous: str, min_free_bytes: int) -> None:
    """Write the stream to the file `part`, which only its owner may read. Raises OSError."""
    try:
        old_fd = os.open(previous, os.O_RDONLY)
    except OSError:
        old_fd = os.open(os.devnull, os.O_RDONLY)
    fd = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)

    try:
        compressor = Compressor()
        frames = ((cluster, compressor.compress(piece)) for cluster, piece in join_headers(split(stream)))
        Archive(fd, old_fd, min_free_bytes).write(frames)
    finally:
        os.close(fd)
        os.close(old_fd)


def main() -> int:
    """Return the exit code."""
    part, previous, min_free_bytes = sys.argv[1:]
    try:
        write_archive(sys.stdin.buffer, part, previous, int(min_free_bytes))
    except OSError as error:
        sys.stderr.write(f"cannot write {part}: {error.strerror or error}\n")
        return errno.ENOSPC if error.errno == errno.ENOSPC else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
