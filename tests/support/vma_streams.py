"""Streams in the layout of Proxmox's vma. Source: vma.h of pve-qemu.

It needs only Python, so that a real VM can run it too. `python3 vma_streams.py SIZE_MIB NIGHT` prints a backup of
photos, and `python3 vma_streams.py IMAGE DRIVE` that of a raw image.
"""

import hashlib
import os
import random
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import BinaryIO, NamedTuple

BLOCK_BYTES = 4096
CLUSTER_BYTES = 16 * BLOCK_BYTES
EMPTY_BLOCK = bytes(BLOCK_BYTES)
HEADER_BYTES = 12800
NAMES_OFFSET = 12288
EXTENT_CLUSTERS = 59
SIZES = {"scsi0": 1 << 40}


class Cluster(NamedTuple):
    disk: int
    number: int
    content: bytes
    """The blocks that are not empty."""
    mask: int | None = None
    """Which blocks those are. By default, they are the first."""


def format_stream(clusters: Iterable[Cluster], *, night: int = 0, sizes: Mapping[str, int] = SIZES) -> Iterator[bytes]:
    """Yield the header and each extent. All of their headers differ from those of another night.

    `sizes` has the bytes of each drive, in the order of the disks' numbers, which begin at 1.
    """
    uuid = random.Random(night).randbytes(16)
    names, disks = b"\0", bytes(32)
    for key, size_bytes in sizes.items():
        disks += struct.pack(">I4xQ16x", len(names), size_bytes)
        name = f"drive-{key}\0".encode()
        names += struct.pack("<H", len(name)) + name
    start = struct.pack(">4sI16s24xIII", b"VMA\0", 1, uuid, NAMES_OFFSET, len(names), HEADER_BYTES)
    header = ((start.ljust(4096, b"\0") + disks).ljust(NAMES_OFFSET, b"\0") + names).ljust(HEADER_BYTES, b"\0")
    yield sign(header, 32)

    clusters = iter(clusters)
    while extent := list(islice(clusters, EXTENT_CLUSTERS)):
        content = b"".join(cluster.content for cluster in extent)
        header = struct.pack(">4s2xH16s16x", b"VMAE", len(content) // BLOCK_BYTES, uuid)
        for cluster in extent:
            mask = cluster.mask or (1 << len(cluster.content) // BLOCK_BYTES) - 1
            header += struct.pack(">HxBI", mask, cluster.disk, cluster.number)
        yield sign(header.ljust(512, b"\0"), 24) + content


def sign(header: bytes, offset: int) -> bytes:
    """Return the header with its checksum at this offset, where it has zeros."""
    return header[:offset] + hashlib.md5(header, usedforsecurity=False).digest() + header[offset + 16 :]


def read_disks(stream: bytes) -> dict[tuple[int, int], tuple[int, bytes]]:
    """Return the mask and the blocks of each cluster by its disk and number, after checking every checksum."""
    assert sign(stream[:32] + bytes(16) + stream[48:HEADER_BYTES], 32) == stream[:HEADER_BYTES]
    clusters, position = {}, HEADER_BYTES
    while header := stream[position : position + 512]:
        assert sign(header[:24] + bytes(16) + header[40:], 24) == header
        assert (header[:4], header[8:24]) == (b"VMAE", stream[8:24])
        position += 512
        end = position + struct.unpack_from(">H", header, 6)[0] * BLOCK_BYTES
        for mask, disk, number in struct.iter_unpack(">HxBI", header[40:]):
            if disk:
                assert (disk, number) not in clusters
                clusters[disk, number] = mask, stream[position : position + mask.bit_count() * BLOCK_BYTES]
                position += mask.bit_count() * BLOCK_BYTES
        assert position == end
    return clusters


def list_clusters(disk: int, image: BinaryIO) -> Iterator[Cluster]:
    """Yield all clusters of a raw image."""
    for number, data in enumerate(iter(lambda: image.read(CLUSTER_BYTES), b"")):
        blocks = [data[start : start + BLOCK_BYTES].ljust(BLOCK_BYTES, b"\0") for start in range(0, len(data), 4096)]
        stored = {bit: block for bit, block in enumerate(blocks) if block != EMPTY_BLOCK}
        yield Cluster(disk, number, b"".join(stored.values()), sum(1 << bit for bit in stored))


def format_image(path: str, key: str) -> Iterator[bytes]:
    """Yield the backup of a VM that has only this raw image."""
    with open(path, "rb") as image:  # noqa: PTH123
        yield from format_stream(list_clusters(1, image), sizes={key: os.fstat(image.fileno()).st_size})


def list_photos(size_mib: int, *, night: int = 0) -> Iterator[Cluster]:
    """Yield a disk that cannot be compressed. Each night changes another hundredth of its clusters, all over it."""
    noise = random.Random(0).randbytes(CLUSTER_BYTES - 8)
    for number in range(size_mib * 16):
        is_changed = number % 100 < night
        yield Cluster(1, number, struct.pack("<II", number, is_changed) + noise)


if __name__ == "__main__":
    if sys.argv[1].isdecimal():
        size_mib, night = map(int, sys.argv[1:])
        photos = list_photos(size_mib, night=night)
        sys.stdout.buffer.writelines(format_stream(photos, night=night, sizes={"scsi0": size_mib << 20}))
    else:
        sys.stdout.buffer.writelines(format_image(*sys.argv[1:]))
