"""Writes a backup as an archive that can be read in place. In a store, it shares blocks with the previous one.

    zstd -dc | python3 -I -c SOURCE folder PART MAX_BYTES
    zstd -dc | python3 -I -c SOURCE store PART PREVIOUS MIN_FREE_BYTES

PART becomes an ordinary .vma.zst, which unpacks to exactly the input and needs no other file. A frame is shared only if
PREVIOUS has the very same bytes. So a wrong guess about the stream, or a missing or damaged PREVIOUS, costs only room.

The exit code is 28 if the archive would be larger than MAX_BYTES, or leave less than MIN_FREE_BYTES free.
"""

import errno
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import BinaryIO

from homelab.clients.proxmox.host_programs.formats import MAX_PIECE_BYTES, Cluster, Index, UnreadableArchive, VmaStream
from homelab.clients.proxmox.host_programs.frames import BLOCK_BYTES, Zstd, get_checksum, pad_frame

MAX_BATCH_NEW_BYTES = 8 << 20
"""No more than this is on its way to the drive, so the guests never wait long for it."""
MAX_BATCH_BYTES = 128 << 20
OVER_LIMIT = "The backup needs more room than it may take"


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


def format_archive(stream: BinaryIO) -> Iterator[tuple[Cluster | None, bytes]]:
    """Yield the archive in parts: the padded frames, each with its cluster if it has one, and then the index."""
    vma = VmaStream(stream)
    zstd = Zstd()
    index = Index()
    first_block = b""
    offset = 0
    for cluster, piece in join_headers(vma.split()):
        frame = zstd.compress(piece)
        if cluster:
            index.add(cluster, offset, get_checksum(frame))
        padded = pad_frame(frame)
        first_block = first_block or padded[:BLOCK_BYTES]
        offset += len(padded)
        yield cluster, padded

    details = index.format_details(first_block) if vma.is_whole else ()  # a missing cluster would be read as zeros
    for part in chain(details, index.format_offsets()):
        yield None, part


def drop_cache(fd: int) -> None:
    """Free the memory in which the host has cached this file."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # type: ignore[attr-defined, unused-ignore]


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


class InFolder:
    """Lets an archive grow from its start to its end, as exFAT needs it: that fills any gap with zeros first."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes

    def find(self, _cluster: Cluster, _frame: bytes) -> int | None:
        return None

    def prepare(self, _fd: int, batch: Batch) -> None:
        """Raise OSError unless the batch may be written."""
        if batch.end > self._max_bytes:
            raise OSError(errno.ENOSPC, OVER_LIMIT)


class InStore:
    """Lets an archive share the blocks of the previous one."""

    def __init__(self, min_free_bytes: int, old_fd: int) -> None:
        self._min_free_bytes = min_free_bytes
        self._old_fd = old_fd
        self._old_index = Index()
        with suppress(OSError, UnreadableArchive):
            drop_cache(old_fd)  # the drive may have lost what the cache still has
            self._old_index.load_offsets(old_fd)

    def find(self, cluster: Cluster, frame: bytes) -> int | None:
        """Return where the previous archive has exactly these bytes."""
        for offset in self._old_index.list_offsets(cluster):
            with suppress(OSError):  # a bad sector is not inherited
                if os.pread(self._old_fd, len(frame), offset) == frame:
                    return offset
        return None

    def prepare(self, fd: int, batch: Batch) -> None:
        """Share the batch's runs. Raise OSError unless its new frames may be written."""
        room = os.fstatvfs(fd)
        if room.f_bavail * room.f_frsize - batch.new_bytes < self._min_free_bytes:
            raise OSError(errno.ENOSPC, OVER_LIMIT)

        # XFS allocates ahead for a write that extends a file, which would scatter small writes over a thin pool.
        os.ftruncate(fd, batch.end)
        for run in batch.runs:
            size = os.copy_file_range(  # type: ignore[attr-defined, unused-ignore]
                self._old_fd, fd, run.size, run.old_offset, run.offset
            )
            if size < run.size:
                raise OSError(errno.EIO, "The blocks of the previous archive could not be shared")
        with suppress(OSError):
            drop_cache(self._old_fd)


def collect_batches(stream: BinaryIO, place: InFolder | InStore) -> Iterator[Batch]:
    batch = Batch(0, 0)
    for cluster, part in format_archive(stream):
        batch.add(part, place.find(cluster, part) if cluster else None)
        if batch.is_full:
            yield batch
            batch = Batch(batch.end, batch.end)
    yield batch


def flush(fd: int, batch: Batch, place: InFolder | InStore) -> None:
    """Put the batch on the drive. A thin pool does not count what is still in the cache."""
    place.prepare(fd, batch)
    for offset, frame in batch.new_frames.items():
        if os.pwrite(fd, frame, offset) < len(frame):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.fsync(fd)
    drop_cache(fd)


def write_archive(stream: BinaryIO, kind: str, part: str, limit_bytes: int, previous: str = "") -> None:
    """Write the stream to the file `part`, which only its owner may read. Raises OSError."""
    with ExitStack() as stack:
        place: InFolder | InStore = InFolder(limit_bytes)
        if kind == "store":
            try:
                old_fd = os.open(previous, os.O_RDONLY)
            except OSError:
                old_fd = os.open(os.devnull, os.O_RDONLY)
            stack.callback(os.close, old_fd)
            place = InStore(limit_bytes, old_fd)

        fd = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        stack.callback(os.close, fd)

        # One batch is written while the next is compressed.
        thread = stack.enter_context(ThreadPoolExecutor(max_workers=1))
        batches = collect_batches(stream, place)
        writing = thread.submit(flush, fd, next(batches), place)
        for batch in batches:
            writing.result()
            writing = thread.submit(flush, fd, batch, place)
        writing.result()


def main() -> int:
    """Return the exit code."""
    kind, part, *previous, limit_bytes = sys.argv[1:]
    try:
        write_archive(sys.stdin.buffer, kind, part, int(limit_bytes), *previous)
    except OSError as error:
        sys.stderr.write(f"cannot write {part}: {error.strerror or error}\n")
        return errno.ENOSPC if error.errno == errno.ENOSPC else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
