"""An archive that the real writer has made is read in place, with the real libzstd. Each case is drawn from a seed."""

import ctypes.util
import gc
import io
import os
import random
import struct
import sys
import tracemalloc
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from homelab.clients.proxmox.host_programs import formats, overlay
from homelab.clients.proxmox.host_programs.formats import Index, UnreadableArchive
from homelab.clients.proxmox.host_programs.frames import Zstd, get_checksum, pad_frame
from homelab.clients.proxmox.host_programs.overlay import Overlay
from homelab.clients.proxmox.host_programs.saved_drive import SavedDrive
from homelab.clients.proxmox.host_programs.write_archive import format_archive
from support.vma_streams import BLOCK_BYTES, CLUSTER_BYTES, Cluster, format_stream, list_clusters

pytestmark = pytest.mark.skipif(
    not (sys.platform == "linux" and ctypes.util.find_library("zstd")), reason="it needs Linux and libzstd"
)

MIB = 1 << 20
SEEDS = int(os.environ.get("ARCHIVE_SEEDS", "20"))
MAX_MEMORY_BYTES = 12 * MIB
OLD_ARCHIVE = Path(__file__).parents[4] / "data/archives/release-1.30.vma.zst"


@pytest.fixture(autouse=True)
def free_drives():
    """A drive and its cache refer to each other, and hold megabytes until the suite's rare collection."""
    yield
    gc.collect(0)


def draw_disk(draw):
    """Return runs of zeros, text and noise. Its size is a number of sectors."""
    disk = b""
    for _ in range(draw.randint(1, 8)):
        size = 512 * draw.choice([1, 8, 24, 128, 300])
        disk += draw.choice([bytes(size), draw.randbytes(4) * (size // 4), draw.randbytes(size)])
    return disk


def pack(stream):
    return b"".join(part for _, part in format_archive(io.BytesIO(stream)))


def back_up(disks, draw=None):
    """Return the stream. With `draw`, the clusters are out of order, as vzdump's workers send them."""
    numbered = enumerate(disks.values(), 1)
    clusters = [one for number, disk in numbered for one in list_clusters(number, io.BytesIO(disk))]
    if draw:
        draw.shuffle(clusters)
    return b"".join(format_stream(clusters, sizes={key: len(disk) for key, disk in disks.items()}))


@contextmanager
def opening(tmp_path, archive, key="scsi0"):
    (tmp_path / "archive").write_bytes(archive)
    with (tmp_path / "archive").open("rb") as file:
        yield SavedDrive(file.fileno(), key)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_byte_equals_the_disks(tmp_path, seed):
    draw = random.Random(seed)
    disks = {key: draw_disk(draw) for key in draw.sample(["scsi0", "scsi1", "scsi10", "efidisk0"], draw.randint(1, 4))}
    archive = pack(back_up(disks, draw))

    for key, disk in disks.items():
        with opening(tmp_path, archive, key) as drive:
            assert (drive.size_bytes, drive.read(0, len(disk) + MIB)) == (len(disk), disk)
            for _ in range(30):
                offset, size = draw.randrange(len(disk) + 99), draw.choice([0, 1, 4096, draw.randrange(MIB)])
                assert drive.read(offset, size) == disk[offset : offset + size]


def test_clusters_of_a_large_disk_are_found_on_every_page(tmp_path):
    used = {number: struct.pack("<I", number + 1) * 1024 for number in (0, 1023, 1024, 5000, 9999)}
    clusters = (Cluster(1, number, used.get(number, b"")) for number in range(10_000))
    archive = pack(b"".join(format_stream(clusters, sizes={"scsi0": 10_000 * CLUSTER_BYTES})))

    with opening(tmp_path, archive) as drive:
        for number in (*used, 1, 3000):
            assert drive.read(number * CLUSTER_BYTES, BLOCK_BYTES) == used.get(number, bytes(BLOCK_BYTES))


def damage(archive, other, draw):
    """Return the archive after an accident. `other` is a second archive, whose blocks a drive may confuse with it."""
    blocks = len(archive) // BLOCK_BYTES
    start, second = (BLOCK_BYTES * draw.randrange(blocks) for _ in range(2))
    size = BLOCK_BYTES * draw.choice([1, 17])
    near = draw.choice([start + draw.randrange(16), draw.randrange(len(archive)), len(archive) - draw.randint(1, 9)])

    def replace(offset, data):
        return archive[:offset] + data + archive[offset + len(data) :]

    return draw.choice(
        [
            replace(near, bytes([archive[near] ^ 1 << draw.randrange(8)])),
            replace(near, draw.randbytes(8)),
            replace(start, bytes(size)),
            replace(start, archive[second : second + size]),
            replace(start, other[start : start + size]),
            archive[:near],
            archive[:start] + archive[start + size :],
            archive[:start] + bytes(size) + archive[start:],
            archive + other,
        ]
    )


@pytest.mark.parametrize("seed", range(SEEDS))
def test_damaged_or_cut_archive_gives_an_error_or_the_right_bytes(tmp_path, seed):
    draw = random.Random(seed)
    disk = draw_disk(draw) + draw.randbytes(2 * CLUSTER_BYTES)
    archive = pack(back_up({"scsi0": disk}))
    other = pack(back_up({"scsi1": disk, "scsi0": draw.randbytes(len(disk))}))

    outcomes = []
    for _ in range(25):
        try:
            with opening(tmp_path, damage(archive, other, draw)) as drive:
                outcomes.append("right" if drive.read(0, 2 * len(disk)) == disk else "wrong")
        except UnreadableArchive:
            outcomes.append("error")

    assert ("wrong" in outcomes, "error" in outcomes) == (False, True)


def forge(header, frames):
    """Return an archive with a valid index, which gives each of these frames and masks to the next cluster."""
    archive, index = pad_frame(Zstd().compress(header)), Index()
    for number, (frame, mask) in enumerate(frames):
        index.add(formats.Cluster(1, number, mask), len(archive), get_checksum(frame))
        archive += pad_frame(frame)
    return archive + b"".join([*index.format_details(archive[:BLOCK_BYTES]), *index.format_offsets()])


def make_bomb(blocks):
    """Return a frame in which every four bytes stand for 128 KiB."""
    repeat = (128 << 10) << 3 | 0b010
    return b"\x28\xb5\x2f\xfd\x00\x58" + struct.pack("<I", repeat) * blocks + struct.pack("<I", repeat | 1)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_hostile_archive_with_valid_checksums_gives_an_error_in_bounded_memory_and_reads(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    header = bytearray(next(format_stream([], sizes={"scsi0": draw.choice([MIB, 2**64 - 1])})))
    for offset in draw.sample([4, 48, 56, 4128, 4136, 12289], draw.randint(0, 2)):
        header[offset : offset + 4] = draw.choice([b"\xff" * 4, draw.randbytes(4)])
    frames = [make_bomb(16_000), make_bomb(3), Zstd().compress(bytes(99)), b"\x50\x2a\x4d\x18" + b"\xff" * 4]
    archive = forge(bytes(header), [(draw.choice(frames), draw.randrange(1, 1 << 16)) for _ in range(16)])
    sizes, read = [], os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, offset: sizes.append(size) or read(fd, size, offset))

    tracemalloc.start()
    try:
        with pytest.raises(UnreadableArchive), opening(tmp_path, archive) as drive:
            drive.read(0, MIB)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak_bytes < MAX_MEMORY_BYTES
    assert sum(sizes) < 4 * MIB


def test_index_that_claims_gigabytes_is_not_loaded(tmp_path):
    size = (formats.MAX_PAGES + 1) * formats.OFFSETS_PAGE.size
    with (tmp_path / "sparse").open("w+b", buffering=0) as file:
        file.write(struct.pack("<II", 0x184D2A50, size + 4))
        os.pwrite(file.fileno(), struct.pack("<I", size), 8 + size)

        with pytest.raises(UnreadableArchive, match="too large"):
            SavedDrive(file.fileno(), "scsi0")


DISK = random.Random(0).randbytes(60 * CLUSTER_BYTES)
STREAM = back_up({"scsi0": DISK})


@pytest.mark.parametrize(
    "stream",
    [
        pytest.param(STREAM[: -CLUSTER_BYTES - 512], id="without its last extent"),
        pytest.param(STREAM[:-1], id="cut in a cluster"),
        pytest.param(STREAM + b"more", id="followed by something else"),
        pytest.param(STREAM + STREAM[-CLUSTER_BYTES - 512 :], id="with a cluster twice"),
        pytest.param(b"VMA\0\0\0\0\2" + STREAM[8:], id="of a later version"),
    ],
)
def test_stream_that_is_not_one_whole_backup_is_never_read_in_place(tmp_path, stream):
    with pytest.raises(UnreadableArchive, match="no complete index"), opening(tmp_path, pack(stream)):
        pass


@pytest.mark.parametrize(
    ("archive", "key", "why"),
    [
        pytest.param(OLD_ARCHIVE.read_bytes, "scsi0", "no complete index", id="release 1.30"),
        pytest.param(lambda: Zstd().compress(STREAM[:MIB]), "scsi0", "no complete index", id="vzdump"),
        pytest.param(bytes, "scsi0", "no complete index", id="empty"),
        pytest.param(lambda: pack(STREAM), "scsi", "no drive scsi", id="another drive"),
    ],
)
def test_archive_that_cannot_be_shown_says_why(tmp_path, archive, key, why):
    with pytest.raises(UnreadableArchive, match=why), opening(tmp_path, archive(), key):
        pass


def test_damage_spares_the_clusters_beside_it(tmp_path):
    archive = bytearray(pack(STREAM))
    archive[archive.index(DISK[5 * CLUSTER_BYTES :][:99])] ^= 1

    readable = []
    with opening(tmp_path, archive) as drive:
        for number in range(60):
            with suppress(UnreadableArchive):
                readable.append(drive.read(number * CLUSTER_BYTES, 9))

    assert readable == [DISK[number * CLUSTER_BYTES :][:9] for number in range(60) if number != 5]


@pytest.mark.parametrize("seed", range(SEEDS))
def test_overlay_reads_like_a_disk_that_has_been_written_to(tmp_path, seed):
    draw = random.Random(seed)
    disk = bytearray(draw_disk(draw))
    archive = pack(back_up({"scsi0": bytes(disk)}))

    with opening(tmp_path, archive) as drive:
        shown = Overlay(drive)
        for _ in range(30):
            offset = draw.randrange(0, len(disk), draw.choice([1, 512, 4096]))
            data = draw.randbytes(min(draw.choice([1, 512, 4096, 70_000]), len(disk) - offset))
            shown.write(offset, data)
            disk[offset : offset + len(data)] = data
            offset, size = draw.randrange(len(disk)), draw.randrange(200_000)
            assert shown.read(offset, size) == disk[offset : offset + size]

        assert shown.read(0, len(disk) + 1) == disk
    assert (tmp_path / "archive").read_bytes() == archive


def test_overlay_ends_at_its_limit_and_at_the_end_of_the_drive(tmp_path, monkeypatch):
    monkeypatch.setattr(overlay, "MAX_WRITTEN_BYTES", MIB)

    with opening(tmp_path, pack(STREAM)) as drive:
        shown = Overlay(drive)
        shown.write(0, bytes(MIB))
        shown.write(0, bytes(MIB))

        with pytest.raises(UnreadableArchive, match="larger than its drive"):
            shown.write(len(DISK) - 1, b"ab")
        with pytest.raises(UnreadableArchive, match="more than 1 MiB"):
            shown.write(MIB, b"a")
