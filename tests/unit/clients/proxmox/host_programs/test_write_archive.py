"""The writer of the archives, with real files, the real libzstd and the real zstd command.

The blocks that XFS would share are copied here. `scripts/real-vm store` shows that they take no room in a store.
"""

import ctypes
import ctypes.util
import errno
import io
import os
import random
import runpy
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.host_programs import write_archive
from support.vma_streams import BLOCK_BYTES, CLUSTER_BYTES, HEADER_BYTES, Cluster, format_stream, list_photos

pytestmark = pytest.mark.skipif(
    not (sys.platform == "linux" and shutil.which("zstd") and ctypes.util.find_library("zstd")),
    reason="the writer runs on Proxmox hosts, and needs Linux, zstd and libzstd",
)

MIB = 1 << 20
PHOTO_FRAME_BYTES = CLUSTER_BYTES + BLOCK_BYTES
PHOTOS = list(list_photos(8))
OLD_ARCHIVE = Path(__file__).parents[4] / "data/archives/release-1.30.vma.zst"


def join(clusters, night=0):
    return b"".join(format_stream(clusters, night=night))


def write(part, stream, previous="", min_free_bytes=0):
    write_archive.write_archive(io.BytesIO(stream), "store", str(part), min_free_bytes, str(previous))
    return part


def unpack(archive):
    return subprocess.run(["zstd", "-dc"], input=archive.read_bytes(), capture_output=True, check=True).stdout


@pytest.fixture
def previous(tmp_path):
    return write(tmp_path / "previous", join(PHOTOS))


@pytest.fixture(autouse=True)
def shared_sizes(monkeypatch):
    """The size of each run of blocks that was shared. Unlike Debian's Python, some builds lack `copy_file_range`."""
    sizes, read, write_at = [], os.pread, os.pwrite

    def share(old_fd, fd, size, old_offset, offset):
        assert [size % BLOCK_BYTES, old_offset % BLOCK_BYTES, offset % BLOCK_BYTES] == [0, 0, 0]  # or XFS would copy
        sizes.append(write_at(fd, read(old_fd, size, old_offset), offset))
        return sizes[-1]

    monkeypatch.setattr(os, "copy_file_range", share, raising=False)
    return sizes


def make_content(seed, blocks):
    """Return one of a few contents, so that two streams have some in common. Even seeds can be compressed."""
    if seed % 2:
        return random.Random(seed).randbytes(blocks * BLOCK_BYTES)
    return bytes([seed]) * blocks * BLOCK_BYTES


clusters = st.builds(
    Cluster,
    st.sampled_from([0, 1, 2, 255]),
    st.integers(0, 5) | st.sampled_from([1023, 1024, 2**32 - 1]),
    st.builds(make_content, st.integers(0, 3), st.sampled_from([0, 1, 2, 16])),
    st.none(),
)


@st.composite
def damaged(draw, content, near):
    """The content as it is, or cut, extended or overwritten. Half of the damage is just after one of these offsets."""
    content = bytearray(content)
    for _ in range(draw(st.integers(0, 3))):
        start = draw(st.integers(0, len(content)) | st.sampled_from(near)) + draw(st.integers(0, 63))
        junk = draw(st.binary(max_size=8))
        end = draw(st.sampled_from([start, start + len(junk), start + len(junk), len(content)]))
        content[start:end] = junk
    return bytes(content)


@given(old=st.lists(clusters, max_size=70), new=st.lists(clusters, max_size=10), data=st.data())
def test_any_stream_unpacks_to_itself_whatever_the_previous_archive_holds(old, new, data):
    kept = data.draw(st.just(old) | st.permutations(old))
    stream = data.draw(damaged(join([*kept, *new], night=1), near=[0, 12800]))

    with tempfile.TemporaryDirectory() as folder:
        previous = write(Path(folder, "previous"), join(old))
        archive = previous.read_bytes()
        index_offset = archive.rindex(b"\x50\x2a\x4d\x18")
        previous.write_bytes(data.draw(damaged(archive, near=[index_offset, max(len(archive) - 64, 0)])))

        part = write(Path(folder, "part"), stream, previous)
        previous.unlink()

        assert unpack(part) == stream


@given(st.sampled_from([b"", b"VMA\0", join([]), join([]) + b"VMAE"]), st.binary(max_size=600), st.integers(1, 40))
def test_anything_after_a_known_beginning_unpacks_to_itself(beginning, junk, times):
    stream = beginning + junk * times

    with tempfile.TemporaryDirectory() as folder:
        assert unpack(write(Path(folder, "part"), stream)) == stream


def test_large_stream_of_another_format_unpacks_to_itself(tmp_path):
    stream = random.Random(1).randbytes(5 * MIB)

    assert unpack(write(tmp_path / "part", stream)) == stream


@pytest.mark.parametrize(
    ("tonight", "shared_count"),
    [
        pytest.param(PHOTOS, 128, id="unchanged"),
        pytest.param(list(list_photos(8, night=1)), 126, id="two have changed"),
        pytest.param(list(list_photos(9)), 128, id="grown"),
        pytest.param(PHOTOS[::-1], 128, id="in another order"),
        pytest.param([one._replace(disk=2) for one in PHOTOS], 128, id="renumbered by an added disk"),
        pytest.param([one._replace(number=one.number + 1) for one in PHOTOS], 0, id="all have changed"),
    ],
)
def test_unchanged_clusters_are_shared(tmp_path, previous, shared_sizes, tonight, shared_count):
    part = write(tmp_path / "part", join(tonight, night=1), previous)

    assert sum(shared_sizes) == shared_count * PHOTO_FRAME_BYTES
    assert unpack(part) == join(tonight, night=1)


def test_clusters_of_one_extent_are_shared_at_once(tmp_path, previous, shared_sizes):
    write(tmp_path / "part", join(PHOTOS, night=1), previous)

    assert [size // PHOTO_FRAME_BYTES for size in shared_sizes] == [59, 59, 10]


def test_archive_that_shares_blocks_can_be_shared_in_turn(tmp_path, previous, shared_sizes):
    second = write(tmp_path / "second", join(PHOTOS[::-1], night=1), previous)
    shared_sizes.clear()

    write(tmp_path / "third", join(PHOTOS, night=2), second)

    assert sum(shared_sizes) == 128 * PHOTO_FRAME_BYTES


def test_empty_disk_takes_little_room(tmp_path):
    stream = join(Cluster(1, number, b"") for number in range(8 << 14))  # 8 GiB

    part = write(tmp_path / "part", stream)

    assert unpack(part) == stream
    assert part.stat().st_size < len(stream) // 2


@pytest.mark.parametrize("kind", ["", "missing", "folder", "empty", "ordinary"])
def test_previous_archive_without_an_index_shares_nothing(tmp_path, shared_sizes, kind):
    (tmp_path / "folder").mkdir()
    (tmp_path / "empty").touch()
    subprocess.run(["zstd", "-qo", tmp_path / "ordinary"], input=join(PHOTOS[:2]), check=True)

    part = write(tmp_path / "part", join(PHOTOS[:2]), kind and tmp_path / kind)

    assert (unpack(part), shared_sizes) == (join(PHOTOS[:2]), [])


def test_flipped_bit_is_not_inherited(tmp_path, previous, shared_sizes):
    archive = bytearray(previous.read_bytes())
    archive[MIB] ^= 1
    previous.write_bytes(archive)

    part = write(tmp_path / "part", join(PHOTOS), previous)

    assert subprocess.run(["zstd", "-tq"], input=archive, capture_output=True).returncode != 0
    assert (unpack(part), sum(shared_sizes)) == (join(PHOTOS), 127 * PHOTO_FRAME_BYTES)


def test_bad_sector_is_not_inherited(tmp_path, previous, shared_sizes, monkeypatch):
    read = os.pread

    def read_around_bad_sector(fd, size, offset):
        if offset <= MIB < offset + size:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(fd, size, offset)

    monkeypatch.setattr(os, "pread", read_around_bad_sector)

    part = write(tmp_path / "part", join(PHOTOS), previous)

    assert (unpack(part), sum(shared_sizes)) == (join(PHOTOS), 127 * PHOTO_FRAME_BYTES)


def test_previous_archive_that_is_cut_during_the_backup_fails_it(tmp_path, previous):
    class Stream(io.BytesIO):
        def read(self, size):
            if self.tell() > 4 * MIB:
                previous.write_bytes(b"")
            return super().read(size)

    with pytest.raises(OSError, match="could not be shared"):
        write_archive.write_archive(Stream(join(PHOTOS)), "store", str(tmp_path / "part"), 0, str(previous))


def test_leftover_of_a_power_cut_is_replaced(tmp_path):
    part = write(tmp_path / "part", join(PHOTOS))

    assert unpack(write(part, b"short")) == b"short"


@pytest.mark.parametrize("allowed_mib", [0, 5, 20])
def test_archive_never_takes_more_than_it_may(tmp_path, monkeypatch, allowed_mib):
    part = tmp_path / "part"
    monkeypatch.setattr(
        os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=100 * MIB - os.fstat(fd).st_size, f_frsize=1)
    )

    with pytest.raises(OSError, match=nightly_unit.OVER_LIMIT):
        write(part, join(list_photos(30)), min_free_bytes=(100 - allowed_mib) * MIB)

    assert (allowed_mib - 9) * MIB < part.stat().st_size <= allowed_mib * MIB


def test_shared_blocks_do_not_count_against_the_limit(tmp_path, previous, monkeypatch):
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_bavail=101, f_frsize=MIB))

    part = write(tmp_path / "part", join(PHOTOS, night=1), previous, min_free_bytes=100 * MIB)

    assert unpack(part) == join(PHOTOS, night=1)


def test_folder_gets_each_byte_once_and_in_order(tmp_path, monkeypatch):
    part, writes, write_at = tmp_path / "part", [], os.pwrite

    def note(fd, data, offset):
        writes.append(offset - os.fstat(fd).st_size)
        return write_at(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", note)

    write_archive.write_archive(io.BytesIO(join(list_photos(20))), "folder", str(part), 100 * MIB)

    assert (set(writes), unpack(part)) == ({0}, join(list_photos(20)))


def test_archive_in_a_folder_may_reach_its_limit_but_not_pass_it(tmp_path, previous):
    size_bytes, part = previous.stat().st_size, tmp_path / "part"

    write_archive.write_archive(io.BytesIO(join(PHOTOS)), "folder", str(part), size_bytes)
    assert part.read_bytes() == previous.read_bytes()

    with pytest.raises(OSError, match=nightly_unit.OVER_LIMIT):
        write_archive.write_archive(io.BytesIO(join(PHOTOS)), "folder", str(part), size_bytes - 1)
    assert part.stat().st_size < size_bytes


def test_archive_of_release_1_30_shares_its_blocks(tmp_path, shared_sizes):
    stream = join(Cluster(1, number, bytes([number + 1]) * CLUSTER_BYTES) for number in range(3))
    for offset in (32, HEADER_BYTES + 24):  # the stream of that archive has no checksums
        stream = stream[:offset] + bytes(16) + stream[offset + 16 :]
    assert unpack(OLD_ARCHIVE) == stream

    part = write(tmp_path / "part", stream, OLD_ARCHIVE)

    assert (unpack(part), sum(shared_sizes)) == (stream, 3 * BLOCK_BYTES)


def test_short_write_fails_the_backup(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "pwrite", lambda _fd, frame, _offset: len(frame) - 1)

    with pytest.raises(OSError, match="No space left"):
        write(tmp_path / "part", b"stream")


@pytest.mark.parametrize("failing_batch", [1, 2, 3])
def test_drive_that_fails_in_any_batch_fails_the_backup_and_gets_no_more(tmp_path, monkeypatch, failing_batch):
    fsync = Mock(spec=os.fsync, side_effect=[None] * (failing_batch - 1) + [OSError(errno.EIO, "Input/output error")])
    monkeypatch.setattr(os, "fsync", fsync)

    with pytest.raises(OSError, match="Input/output error"):
        write(tmp_path / "part", join(list_photos(20)))

    assert fsync.call_count == failing_batch


def test_failure_of_libzstd_fails_the_backup(tmp_path, monkeypatch):
    monkeypatch.setattr(ctypes, "CDLL", lambda _: Mock(ZSTD_createCCtx=lambda: 1, ZSTD_compress2=lambda *_: -64))

    with pytest.raises(OSError, match="libzstd has failed with code 64"):
        write(tmp_path / "part", b"stream")


@pytest.mark.parametrize(
    ("name", "min_free_bytes", "exit_code", "cause"),
    [
        ("part", 0, 0, ""),
        ("part", 2**62, 28, nightly_unit.OVER_LIMIT),
        ("unmounted/part", 0, 1, "No such file or directory"),
    ],
)
def test_program_ends_with_its_exit_code_and_one_line(
    tmp_path, monkeypatch, capsys, name, min_free_bytes, exit_code, cause
):
    monkeypatch.setattr(sys, "argv", ["-c", "store", str(tmp_path / name), "", str(min_free_bytes)])
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"stream")))

    with pytest.raises(SystemExit) as ended:
        runpy.run_path(write_archive.__file__, run_name="__main__")

    assert ended.value.code == exit_code
    assert capsys.readouterr() == ("", cause and f"cannot write {tmp_path / name}: {cause}\n")


@pytest.mark.parametrize("limit", [100 * MIB, nightly_unit.Sharing("", 0)], ids=["in a folder", "in a store"])
def test_source_alone_writes_a_private_archive_from_a_pipe(tmp_path, limit):
    part = tmp_path / "part"
    _, *words = nightly_unit.format_writer(str(part), limit)

    subprocess.run([sys.executable, "-S", *words], input=join(PHOTOS, night=1), umask=0, check=True)

    assert unpack(part) == join(PHOTOS, night=1)
    assert stat.S_IMODE(part.stat().st_mode) == 0o600
