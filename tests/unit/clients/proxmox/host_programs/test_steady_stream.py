"""The filter that lets restic find the unchanged parts of an archive."""

import io
import random

import pytest

from homelab.clients.proxmox.host_programs import steady_stream
from homelab.clients.proxmox.host_programs.formats import UnreadableArchive
from support.vma_streams import BLOCK_BYTES, CLUSTER_BYTES, HEADER_BYTES, Cluster, format_stream, read_disks

SIZES = {"scsi0": 130 * CLUSTER_BYTES, "scsi1": 70 * CLUSTER_BYTES - 512}
CLUSTERS = [
    Cluster(disk, number, random.Random(number).randbytes(number % 3 * BLOCK_BYTES), [0, 0x10, 0x8001][number % 3])
    for disk, count in ((2, 70), (1, 130))
    for number in range(count)
]


def make_stream(night, clusters=CLUSTERS):
    """Return the stream of a night, in which the workers have swapped some neighbouring clusters."""
    jitter = random.Random(night)
    order = sorted(range(1, len(clusters)), key=lambda place: place + jitter.random() * 8)
    return b"".join(format_stream([clusters[place] for place in (0, *order)], night=night, sizes=SIZES))


def rewrite(stream):
    return b"".join(steady_stream.rewrite(io.BytesIO(stream)))


def test_two_nights_of_the_same_disks_become_the_same_bytes():
    assert make_stream(1) != make_stream(2)
    assert rewrite(make_stream(1)) == rewrite(make_stream(2))


@pytest.mark.parametrize("window", [2, 1024])
def test_result_has_the_same_disks_however_far_the_clusters_are_out_of_place(monkeypatch, window):
    monkeypatch.setattr(steady_stream, "WINDOW_CLUSTERS", window)
    stream = make_stream(1)

    steady = rewrite(stream)

    assert read_disks(steady) == read_disks(stream)
    assert steady[48:HEADER_BYTES] == stream[48:HEADER_BYTES]


def test_stream_that_is_cut_anywhere_is_refused():
    stream = make_stream(1)
    extents = [place for place in range(HEADER_BYTES, len(stream), 512) if stream[place : place + 4] == b"VMAE"]

    for size in (0, 30, HEADER_BYTES - 1, *extents, extents[1] + 100, extents[1] + 600, len(stream) - 1):
        with pytest.raises(UnreadableArchive):
            rewrite(stream[:size])


@pytest.mark.parametrize(("place", "why"), [(5000, "header is damaged"), (HEADER_BYTES + 47, "extent is damaged")])
def test_damaged_header_gets_no_new_checksum(place, why):
    stream = bytearray(make_stream(1))
    stream[place] ^= 1

    with pytest.raises(UnreadableArchive, match=why):
        rewrite(bytes(stream))


def test_extents_of_another_backup_are_refused():
    with pytest.raises(UnreadableArchive, match="an extent is damaged"):
        rewrite(make_stream(1)[:HEADER_BYTES] + make_stream(2)[HEADER_BYTES:])
