"""Streams in the layout of Proxmox's vma, without its checksums. Source: vma.h of pve-qemu.

It needs only Python, so that a real VM can run it too: `python3 vma_streams.py SIZE_MIB NIGHT` prints that backup.
"""

import random
import struct
import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

BLOCK_BYTES = 4096
CLUSTER_BYTES = 16 * BLOCK_BYTES
HEADER_BYTES = 12800
EXTENT_CLUSTERS = 59


class Cluster(NamedTuple):
    disk: int
    number: int
    content: bytes
    """Its first blocks. The others are empty."""


def format_stream(clusters: Iterable[Cluster], *, night: int = 0) -> Iterator[bytes]:
    """Yield the header and each extent. All of their headers differ from those of another night."""
    uuid = random.Random(night).randbytes(16)
    yield struct.pack(">4sI16s32xI", b"VMA\0", 1, uuid, HEADER_BYTES).ljust(HEADER_BYTES, b"\0")

    clusters = iter(clusters)
    while extent := list(islice(clusters, EXTENT_CLUSTERS)):
        content = b"".join(cluster.content for cluster in extent)
        header = struct.pack(">4s2xH16s16x", b"VMAE", len(content) // BLOCK_BYTES, uuid)
        for cluster in extent:
            mask = (1 << len(cluster.content) // BLOCK_BYTES) - 1
            header += struct.pack(">HxBI", mask, cluster.disk, cluster.number)
        yield header.ljust(512, b"\0") + content


def list_photos(size_mib: int, *, night: int = 0) -> Iterator[Cluster]:
    """Yield a disk that cannot be compressed. Each night changes another hundredth of its clusters, all over it."""
    noise = random.Random(0).randbytes(CLUSTER_BYTES - 8)
    for number in range(size_mib * 16):
        is_changed = number % 100 < night
        yield Cluster(1, number, struct.pack("<II", number, is_changed) + noise)


if __name__ == "__main__":
    size_mib, night = map(int, sys.argv[1:])
    sys.stdout.buffer.writelines(format_stream(list_photos(size_mib, night=night), night=night))
