"""Rewrites a VMA stream so that the unchanged parts of its disks are the same bytes every night.

vzdump puts a new UUID into every extent, and its workers mix the clusters, which defeats restic's deduplication. Here
the UUID is zero, the clusters are in order, and an extent always has the same ones. The result is an ordinary VMA
stream with the same disks and settings, so nothing has to undo this.
"""

import hashlib
import heapq
import struct
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import IO

from homelab.clients.proxmox.host_programs.formats import (
    EXTENT_ENTRY,
    EXTENT_MAGIC,
    NO_DISK,
    UnreadableArchive,
    parse_disks,
    read_header,
)
from homelab.clients.proxmox.host_programs.frames import BLOCK_BYTES

WINDOW_CLUSTERS = 1024
"""A cluster that is further out of place than this is only uploaded again."""
EXTENT_CLUSTERS = 59
EXTENT = struct.Struct(f">4s2xH16s16s{EXTENT_ENTRY.size * EXTENT_CLUSTERS}s")
"""The magic number, the number of blocks, the UUID, the checksum and the entries."""
UUID_FIELD = slice(8, 24)
HEADER_CHECKSUM_FIELD = slice(32, 48)
EXTENT_CHECKSUM_FIELD = slice(24, 40)

SortableCluster = tuple[int, int, int, int, bytes]
"""The position of its disk in the stream, its number, its disk, its mask and its blocks."""


def rewrite(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the new stream. Raises UnreadableArchive unless every cluster of every disk was there."""
    header = read_header(stream)
    if not parse_disks(header) or _sign(header, HEADER_CHECKSUM_FIELD) != header:
        raise UnreadableArchive("its header is damaged")
    yield _sign(_replace(header, UUID_FIELD, bytes(16)), HEADER_CHECKSUM_FIELD)

    for _, extent in groupby(_sort_nearby(_read_clusters(stream, header)), _choose_extent):
        _, numbers, disks, masks, contents = zip(*extent, strict=True)
        entries = b"".join(map(EXTENT_ENTRY.pack, masks, disks, numbers))
        block_count = sum(mask.bit_count() for mask in masks)
        yield _sign(EXTENT.pack(EXTENT_MAGIC, block_count, b"", b"", entries), EXTENT_CHECKSUM_FIELD)
        yield b"".join(contents)


def _read_clusters(stream: IO[bytes], header: bytes) -> Iterator[SortableCluster]:
    missing = Counter({disk.number: disk.cluster_count for disk in parse_disks(header).values()})
    positions: dict[int, int] = {}
    while extent := stream.read(EXTENT.size):
        is_intact = len(extent) == EXTENT.size and _sign(extent, EXTENT_CHECKSUM_FIELD) == extent
        if not is_intact or extent[UUID_FIELD] != header[UUID_FIELD]:
            raise UnreadableArchive("an extent is damaged")

        for mask, disk, number in EXTENT_ENTRY.iter_unpack(EXTENT.unpack(extent)[-1]):
            size_bytes = mask.bit_count() * BLOCK_BYTES
            content = stream.read(size_bytes)
            if disk != NO_DISK and len(content) == size_bytes:
                missing[disk] -= 1
                yield positions.setdefault(disk, len(positions)), number, disk, mask, content
    if any(missing.values()):
        raise UnreadableArchive("a part of a disk is missing")


def _sort_nearby(clusters: Iterator[SortableCluster]) -> Iterator[SortableCluster]:
    window: list[SortableCluster] = []
    for cluster in clusters:
        if len(window) < WINDOW_CLUSTERS:
            heapq.heappush(window, cluster)
        else:
            yield heapq.heappushpop(window, cluster)
    yield from sorted(window)


def _choose_extent(cluster: SortableCluster) -> tuple[int, int]:
    position, number, _, _, _ = cluster
    return position, number // EXTENT_CLUSTERS


def _sign(header: bytes, checksum_field: slice) -> bytes:
    """Return the header with its checksum, which is calculated with zeros in its own place."""
    checksum = hashlib.md5(_replace(header, checksum_field, bytes(16)), usedforsecurity=False).digest()
    return _replace(header, checksum_field, checksum)


def _replace(header: bytes, field: slice, value: bytes) -> bytes:
    return header[: field.start] + value + header[field.stop :]
