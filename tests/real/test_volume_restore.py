"""A volume comes back from a real ext4 image, through the real mount, tar and mv. This machine is the host and the VM.

The image is copied while it is mounted, like a backup without a freeze.
"""

import hashlib
import io
import os
import sqlite3
import stat
import struct
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from homelab.clients.proxmox.host_programs.write_archive import write_archive
from homelab.errors import Failed
from homelab.guest.storage.set_aside import list_set_aside
from homelab.operations.volume_restore import entries, one_path, transfer
from homelab.operations.volume_restore.image import Image, SavedDirectory, select_directory, show_in_place
from homelab.operations.volume_restore.swap import LiveDirectory
from homelab.operations.volume_restore.volumes import Volume
from support.fake_shell import connect_host
from support.unpacking_host import ThisMachine
from support.vma_streams import format_image

pytestmark = pytest.mark.real_guests

MIB = 1 << 20
DRIVE_BYTES = 96 * MIB
STORAGE = "/var/lib/rancher/k3s/storage"
SAVED = f"{STORAGE}/pvc-1_media_photos"
ODD_NAMES = (b"-rf", b"new\nline", b'it\'s $(id) "*"', b"caf\xe9", b"x" * 255)
ODD_FOLDER = "-a \\n $(id) 'é'\n"
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *entry) for entry in ((1, 6, -1), (2, 4, 1234), (4, 4, -1), (16, 4, -1), (32, 0, -1))
)
NET_BIND_SERVICE = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)


def sh(*words):
    return subprocess.run(list(map(str, words)), check=True, capture_output=True, text=True).stdout


def fill(volume):
    """Create one of everything. The last files and the database's commits reach only the journal."""
    (volume / "albums").mkdir(parents=True)
    (volume / "film").write_bytes(os.urandom(2 * MIB))
    (volume / "hard link").hardlink_to(volume / "film")
    (volume / "link").symlink_to("/etc/hostname")
    (volume / "door").symlink_to("/etc")
    (volume / ODD_FOLDER).mkdir(mode=0o750)
    (volume / ODD_FOLDER / "wanted").write_text("old")
    (volume / ODD_FOLDER / "unwanted").write_text("old")
    os.chown(volume / ODD_FOLDER, 997, 996)
    os.mkfifo(volume / "fifo")
    with (volume / "sparse").open("wb") as file:
        file.seek(32 * MIB)
        file.write(b"end")
    for name in ODD_NAMES:
        (volume / os.fsdecode(name)).write_bytes(name)
        (volume / "albums" / os.fsdecode(name)).write_bytes(name)
    for path in (volume, volume / "link", volume / "film"):
        os.lchown(path, 999, 998)
    volume.chmod(0o2750)
    (volume / "film").chmod(0o4755)
    os.setxattr(volume / "film", "security.capability", NET_BIND_SERVICE)
    os.setxattr(volume / "-rf", "system.posix_acl_access", ACL)
    os.setxattr(volume / "albums", "system.posix_acl_default", ACL)
    os.setxattr(volume / "albums", "user.note", b"\0\xff")
    sh("sync", "-f", volume)

    with closing(sqlite3.connect(volume / "app.db", isolation_level=None)) as database:
        database.execute("create table photos (number)")
        for number in range(20):
            database.execute("insert into photos values (?)", [number])
    with closing(sqlite3.connect(volume / "open.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table logins (name); insert into logins values ('me')")
        for ending in ("", "-wal"):  # as they are while the app runs
            sh("dd", f"if={volume}/open.db{ending}", f"of={volume}/vault.db{ending}", "conv=fsync")
    for number in range(20):
        with (volume / f"albums/{number}.jpg").open("wb", buffering=0) as file:
            file.write(b"recent")
            os.fsync(file.fileno())


def describe(folder):
    """Return all that a restore has to keep of each entry."""
    entries = {}
    for path in (folder, *folder.rglob("*")):
        info = path.lstat()
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        content = path.readlink() if path.is_symlink() else None
        if stat.S_ISREG(info.st_mode):
            is_sparse = info.st_blocks * 512 < info.st_size // 2
            content = (is_sparse, hashlib.sha256(path.read_bytes()).digest())
        facts = (info.st_mode, info.st_uid, info.st_gid, info.st_nlink, info.st_mtime_ns, attributes, content)
        entries[str(path.relative_to(folder))] = facts
    return entries


def back_up(folder, offset_bytes):
    """Write an archive to unpack and one to read in place, and return the description of their volume."""
    live, mounted = folder / "live.raw", folder / "mounted"
    mounted.mkdir()
    with live.open("wb") as file:
        file.truncate(DRIVE_BYTES)
        if offset_bytes:  # an MBR with one partition
            file.seek(446)
            file.write(struct.pack("<4xB3xII", 0x83, offset_bytes // 512, (DRIVE_BYTES - offset_bytes) // 512))
            file.seek(510)
            file.write(b"\x55\xaa")
    sh(
        "mkfs.ext4",
        "-qF",
        "-I",
        "256",
        "-E",
        f"offset={offset_bytes}",
        live,
        f"{(DRIVE_BYTES - offset_bytes) // 1024}k",
    )
    sh("mount", "-o", f"offset={offset_bytes},commit=600", live, mounted)
    try:
        (mounted / "elsewhere").symlink_to("/etc")
        fill(Path(f"{mounted}{SAVED}"))
        sh("zstd", "-q", live, "-o", folder / "a.vma.zst")
        stream = io.BytesIO(b"".join(format_image(live, "scsi20")))
        write_archive(stream, "folder", str(folder / "own $x.vma.zst"), DRIVE_BYTES)
        return describe(Path(f"{mounted}{SAVED}"))
    finally:
        sh("umount", mounted)


@pytest.fixture
def machine(tmp_path):
    return ThisMachine(tmp_path)


def open_backup(machine, folder, *, is_in_place=True):
    if is_in_place:
        image = show_in_place(connect_host(machine), str(folder / "own $x.vma.zst"), "scsi20")
        (file_system,) = image.list_file_systems()
        assert "needs_recovery" in image.output(
            ["dumpe2fs", "-h", f"{image.path}?offset={file_system.extent.offset_bytes}"]
        )
        return file_system

    image = folder / "scratch $x.raw"
    assert machine.unpack(image, DRIVE_BYTES, "local:backup/a.vma.zst").exit_code == 0
    (file_system,) = Image(connect_host(machine), str(image)).list_file_systems()
    assert "needs_recovery" in sh("dumpe2fs", "-h", f"{image}?offset={file_system.extent.offset_bytes}")
    return file_system


@pytest.mark.parametrize(
    ("offset_bytes", "is_in_place"), [(0, True), (MIB, False)], ids=["a data disk in place", "an unpacked partition"]
)
def test_volume_comes_back_identical_while_its_app_keeps_writing(machine, tmp_path, offset_bytes, is_in_place):
    saved = back_up(tmp_path, offset_bytes)
    file_system = open_backup(machine, tmp_path, is_in_place=is_in_place)
    path = tmp_path / "storage/pvc-2_media_photos"
    path.mkdir(parents=True)
    live = LiveDirectory(Volume("media/photos", "vm", str(path)), machine)
    pod_mount = tmp_path / "mounted"
    sh("mount", "--bind", path, pod_mount)

    try:
        with closing(sqlite3.connect(pod_mount / "app.db", isolation_level=None)) as app:
            app.execute("create table today (event)")
            found = select_directory(file_system.list_directories(STORAGE), str(path), "media/photos")
            source = SavedDirectory(file_system, found)
            live.require_room(source.measure_bytes())
            transfer.copy(source, live.receive, lambda _: None)
            aside = live.swap(0)
            app.execute("insert into today values ('after the swap')")
    finally:
        sh("umount", pod_mount)

    assert describe(path) == saved
    assert list_set_aside(machine, live.parent) == [aside]
    with closing(sqlite3.connect(path / "app.db")) as old, closing(sqlite3.connect(f"{aside}/app.db")) as new:
        assert old.execute("select count(*) from photos").fetchall() == [(20,)]
        assert new.execute("select event from today").fetchall() == [("after the swap",)]


def test_link_does_not_lead_out_of_the_backup_and_a_copy_is_private(machine, tmp_path):
    back_up(tmp_path, 0)
    file_system = open_backup(machine, tmp_path)
    leaked, copy = tmp_path / "leaked", tmp_path / "copy"

    with pytest.raises(Failed, match="Too many levels of symbolic links"):
        transfer.copy(SavedDirectory(file_system, "/elsewhere"), partial(transfer.unpack_here, leaked), print)
    transfer.copy(SavedDirectory(file_system, SAVED), partial(transfer.unpack_here, copy), print)

    assert file_system.list_directories("/elsewhere/ssl") == file_system.list_directories("/nowhere") == []
    assert list(leaked.iterdir()) == []
    assert [stat.S_IMODE(path.stat().st_mode) for path in (copy, copy / "film")] == [0o700, 0o700]
    assert ((copy / "link").readlink(), (copy / "albums/19.jpg").read_text()) == (Path("/etc/hostname"), "recent")


def add_path(machine, file_system, volume, *parts, logs=()):
    """Bring one path of the backup into this directory, and return where it is."""
    live = LiveDirectory(Volume("media/photos", "vm", str(volume), parts=parts), machine)
    source = SavedDirectory(file_system, SAVED, parts, logs)
    assert parts[-1] in source.list_entries(parts[:-1])
    live.require_room(source.measure_bytes())
    transfer.copy(source, live.receive, lambda _: None)
    return one_path.put_back(live, 0, logs)


def test_single_files_and_folders_come_back_identical_and_replace_nothing(machine, tmp_path):
    saved = back_up(tmp_path, 0)
    file_system = open_backup(machine, tmp_path)
    volume = tmp_path / "storage/it's $HOME"
    volume.mkdir(parents=True)
    names = [*(name.decode() for name in ODD_NAMES if name.isascii()), "albums", "link"]  # only text can be named

    for _ in ("missing", "present"):
        for name in names:
            add_path(machine, file_system, volume, name)
    assert add_path(machine, file_system, volume, ODD_FOLDER, "wanted") == f"{ODD_FOLDER}/wanted"
    add_path(machine, file_system, volume, "film")

    found = describe(volume)
    expected = {name: facts for name, facts in saved.items() if name.partition("/")[0] in names}
    assert {name: found[name] for name in expected} == expected
    for name in names:
        assert found[one_path.name_neighbour(name, 0, is_folder=name == "albums")] == saved[name]
    assert (found[ODD_FOLDER], f"{ODD_FOLDER}/unwanted" in found) == (saved[ODD_FOLDER], False)
    assert found["film"] == (*saved["film"][:3], 1, *saved["film"][4:])  # its other hard link was not asked for


def test_database_comes_back_with_its_log_and_never_beside_another(machine, tmp_path):
    back_up(tmp_path, 0)
    file_system = open_backup(machine, tmp_path)
    volume = tmp_path / "storage/vault"
    volume.mkdir(parents=True)
    (volume / "vault.db-wal").write_text("of another state")
    logs = entries.list_logs("vault.db", SavedDirectory(file_system, SAVED).list_entries([]))

    name = add_path(machine, file_system, volume, "vault.db", logs=logs)

    assert sorted(path.name for path in volume.iterdir()) == ["vault.db-wal", name, f"{name}-wal"]
    with closing(sqlite3.connect(volume / name)) as database:
        assert database.execute("select name from logins").fetchall() == [("me",)]


def test_link_in_the_backup_or_in_the_volume_leads_no_path_outside(machine, tmp_path, monkeypatch):
    back_up(tmp_path, 0)
    file_system = open_backup(machine, tmp_path)
    volume, outside = tmp_path / "storage/photos", tmp_path / "outside"
    (volume / ODD_FOLDER).mkdir(parents=True)
    outside.mkdir()
    (volume / "albums").symlink_to(outside)

    saved = SavedDirectory(file_system, SAVED)
    assert (saved.list_entries([])["door"].kind, saved.list_entries(["door"]), saved.list_entries(["door", "ssl"])) == (
        "l",
        {},
        {},
    )
    assert add_path(machine, file_system, volume, "albums", "1.jpg") == "albums.restored-1970-01-01T000000Z/1.jpg"

    def swap_in_a_link():
        (volume / ODD_FOLDER).rmdir()
        (volume / ODD_FOLDER).symlink_to(outside)

    def run_after(change, command, **options):
        if one_path.MOVE_INSIDE in command:
            change()
        return ThisMachine.run(machine, command, **options)

    for parts, change in (((ODD_FOLDER, "wanted"), swap_in_a_link), (("film",), (volume / "film").touch)):
        monkeypatch.setattr(machine, "run", partial(run_after, change))
        with pytest.raises(Failed, match="cannot restore"):
            add_path(machine, file_system, volume, *parts)
    assert (list(outside.iterdir()), (volume / "film").read_text()) == ([], "")
