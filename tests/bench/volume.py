"""Time `restore-volume` on a real vma stream with a dirty journal: read in place, unpacked, and beside restic.

This machine plays the host, the VM and the laptop, through an sshd of its own on 127.0.0.1. The command gets the words
that a user types, but Proxmox's API, k3s, pvesm, systemd-run and sudo are stand-ins. The 20 archives are in a store on
a loop device, and only the oldest has the lost photo. restic has 20 such snapshots, and runs without SSH. Each figure
begins with an empty cache.

It needs root, sshd, Debian's python3, zstd, xfsprogs, GNU time, restic and Proxmox's vma, and five times the data in
TMPDIR.
"""

import argparse
import io
import os
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from pathlib import Path
from statistics import median
from unittest.mock import Mock, patch

from bench.speed import Figure
from bench.store import PYTHON, mounting_store, say, sh
from homelab.cli.commands import restore_volume
from homelab.cli.options import CommandParser
from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.ssh_transport import SshTransport
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import SshPool
from homelab.model import GIB, MIB, Facts
from homelab.operations.volume_restore import workflow
from homelab.operations.volume_restore.survey import Survey
from homelab.operations.volume_restore.volumes import read_volumes
from homelab.report import Report
from homelab.volume_backups.archive_reader import ArchiveReader
from support.changes import replace
from support.unpacking_host import write_stand_ins
from support.vma_streams import CLUSTER_BYTES, Cluster, format_stream, list_clusters
from unit.backup_home import DATA_DISK, HDD, LOCAL, BackupHome, volume
from unit.builders import k3s_cluster

PHOTO_BYTES = 4 * MIB
ALBUM_PHOTOS = 100
NIGHTS = 20
SAVED = "var/lib/rancher/k3s/storage/pvc-1_apps_db"
LOST, RECENT = "0/lost.jpg", "0/recent.jpg"
"""The first is only in the oldest archive. The name of the second is only in the journal."""
ONE_FILE_AIM, LARGE_ARCHIVE_AIM, WHOLE_VOLUME_AIM = 0.1, 2, 1


def add_arguments(parser):
    parser.add_argument("--mib", type=int, default=5120, help="the photos in the volume")
    parser.add_argument("--file-kib", type=int, default=PHOTO_BYTES // 1024, help="the size of each of them")
    parser.add_argument("--large-gib", type=int, default=60, help="the data in the generated archive")
    parser.add_argument("--times", type=int, default=3, help="how often to restore the whole volume")


def main(arguments):
    programs = ("sshd", PYTHON, "zstd", "mkfs.xfs", "/usr/bin/time", "restic", "vma")
    if os.geteuid() or not all(map(shutil.which, programs)):
        raise argparse.ArgumentError(None, f"it needs root, {', '.join(programs)}")

    with (
        tempfile.TemporaryDirectory() as name,
        mounting_store(Path(name), arguments.mib + 4096) as store,
        serving(Path(name)) as shell,
    ):
        figures = measure(Home(Path(name), store, shell), arguments)
    for figure in figures:
        say(figure)
    return int(not all(figure.is_kept for figure in figures))


def measure(home, arguments):
    """Print the measurements, and return the figures that have a limit."""
    folder = home.folder
    restic = f"RESTIC_PASSWORD=x restic -q -r {folder}/restic --cache-dir {folder}/cache"
    newest, ordinary = back_up(home, restic, arguments.mib * MIB, arguments.file_kib * 1024)
    large = generate(home, arguments.large_gib)

    def compare(title, times=3, **works):
        """Take turns, so that other work on this machine slows all alike. Return the medians."""
        seconds = {name: [] for name in works}
        for _ in range(times):
            for name, work in works.items():
                seconds[name].append(home.time(work))
        for name, values in seconds.items():
            say(f"{title}, {name}: {median(values):.1f} s ({', '.join(f'{value:.1f}' for value in values)})")
        return {name: median(values) for name, values in seconds.items()}

    written = home.read_store_writes()
    one = compare(
        "One file",
        in_place=lambda: home.restore(f"apps/db/{RECENT}", "--from", newest, expected=RECENT),
        large=lambda: home.restore(f"apps/db/{RECENT}", "--from", large, expected=RECENT),
        unpacked=lambda: home.restore(f"apps/db/{RECENT}", "--from", ordinary, expected=RECENT),
        restic=lambda: sh(f"{restic} restore latest --target {folder}/live --include /{RECENT}"),
    )
    compare(
        "A listing",
        in_place=lambda: home.restore("apps/db/0", "--list"),
        restic=lambda: sh(f"{restic} ls latest /0"),
    )
    compare(
        f"A search of {NIGHTS} archives",
        in_place=lambda: home.restore(f"apps/db/{LOST}", expected=LOST),
        restic=lambda: sh(f"{restic} find /{LOST} | grep lost"),
    )
    whole = compare(
        "The whole volume",
        arguments.times,
        in_place=lambda: home.restore("apps/db", "--yes", expected=RECENT),
        unpacked=lambda: home.restore("apps/db", "--yes", "--from", ordinary, expected=RECENT),
        restic=lambda: sh(f"{restic} restore latest --target {folder}/live && sync -f {folder}/live"),
    )
    for archive, title in ((newest, "the real"), (large, "the generated")):
        say(f"The reader's memory with {title} archive: {home.read_peak_mib(archive):.0f} MiB")
    return [
        Figure("one file, compared with unpacking", one["in_place"] / one["unpacked"], ONE_FILE_AIM),
        Figure(f"one file from {arguments.large_gib} GiB", one["large"] / one["in_place"], LARGE_ARCHIVE_AIM),
        Figure("the whole volume, compared with unpacking", whole["in_place"] / whole["unpacked"], WHOLE_VOLUME_AIM),
        Figure("are written to the store", home.read_store_writes() - written, 0, "sectors"),
    ]


class Home(BackupHome):
    """`hdd` is the store, and `local` has the room for a scratch image."""

    def __init__(self, folder, store, shell):
        super().__init__(folder, HDD._replace(free_bytes=0))
        self.folder, self.store = folder, store
        self.live = folder / "live/pvc-1_apps_db"
        self.volumes = [volume(source={"local": {"path": str(self.live)}})]
        self.storages["pve1"][:2] = [LOCAL._replace(free_bytes=1000 * GIB)]
        places = {"local": folder, "hdd": store}
        self.pve.storage_settings.return_value = [{"storage": name, "path": str(path)} for name, path in places.items()]
        for path in places.values():
            (path / "dump").mkdir()

        pools = {}
        self.pve.pool_comment.side_effect = pools.get
        self.pve.create_pool.side_effect = pools.__setitem__
        self.pve.delete_pool.side_effect = pools.pop
        self.pve.root.return_value = SshTransport("", shell(), "root")
        self.k3s.servers = Mock(spec=["ask"], ask=lambda _request: [])
        guest = shell()
        self.k3s.guests = Mock(spec=["connect"], connect=lambda *_: guest)

    def find_path(self, archive):
        return (self.store if archive.startswith("hdd:") else self.folder) / "dump" / archive.rpartition("/")[2]

    def restore(self, *words, expected=""):
        """Run the command, and check that the volume then has this file."""
        parser = CommandParser("restore-volume", "homelab")
        restore_volume.add_arguments(parser)
        with (
            patch.object(workflow, "take_survey", self._take_survey),
            patch.object(workflow, "settle_unfinished"),
            redirect_stdout(io.StringIO()),
            redirect_stderr(io.StringIO()),
        ):
            context = nullcontext(replace(self.open(), report=Report()))
            app = Mock(spec=["clock", "open_context"], clock=self.clock, open_context=lambda **_: context)
            assert restore_volume.run(parser.parse_args(words), app) == 0
        assert not expected or (self.live / expected).read_bytes() == (self.folder / "photo").read_bytes()

    def time(self, work):
        sh(f"rm -rf {self.folder}/live && mkdir -p {self.live} && sync -f {self.folder}")
        sh(f"find {self.folder} -type f -size +64k -exec dd if={{}} iflag=nocache count=0 status=none ';'")
        began = time.monotonic()
        work()
        return time.monotonic() - began

    def read_store_writes(self):
        device = Path(sh(f"findmnt -no SOURCE {self.store}").strip()).name
        return int(Path(f"/sys/block/{device}/stat").read_text().split()[6])

    def read_peak_mib(self, archive):
        lines = (self.folder / "memory").read_text().splitlines()
        return max(int(line.split()[0]) for line in lines if str(self.find_path(archive)) in line) / 1024

    def _take_survey(self, context):
        k3s_facts = k3s_cluster(*self.members)
        volumes = read_volumes(context, self.k3s, k3s_facts)
        return Survey(context, self.k3s, Facts(tuple(self.nodes), k3s_facts), ArchiveReader(context), volumes)


@contextmanager
def serving(folder):
    """Run an sshd that accepts only a new key, and yield a function that connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    sh(f"ssh-keygen -q -t ed25519 -N '' -f {folder}/key && mkdir -p /run/sshd")
    (folder / "known_hosts").write_text(f"[127.0.0.1]:{port} {(folder / 'key.pub').read_text()}")
    path = write_stand_ins(folder / "bin", without=["vma"])
    timed = f'exec /usr/bin/time -q -a -o {folder}/memory -f "%M $3" {PYTHON} "$@"'
    (folder / "bin/python3").write_text(f"#!/bin/sh\n{timed}\n")
    options = (
        *(f"ListenAddress=127.0.0.1:{port}", f"HostKey={folder}/key", f"AuthorizedKeysFile={folder}/key.pub"),
        *("StrictModes=no", "AuthenticationMethods=publickey", "PidFile=none", "LogLevel=QUIET"),
        f"SetEnv=STORAGE={folder}/dump PATH={path} HOME={folder}",
    )
    settings = SshSettings("root", folder / "key", folder / "known_hosts", folder)
    with (
        subprocess.Popen([shutil.which("sshd"), "-D", "-f", os.devnull, *(f"-o{one}" for one in options)]) as sshd,
        SshPool(settings) as to_host,
        SshPool(settings) as to_vm,
    ):
        pools = [to_host, to_vm]
        try:
            yield lambda: pools.pop().node("127.0.0.1", port)
        finally:
            sshd.terminate()


@contextmanager
def mounting_disk(home, archives, data_bytes):
    """Yield the data disk of these archives, which is new and has room for the data, and the volume on it."""
    folder = home.folder
    size = f"{data_bytes * 5 // 4 // GIB + 1}G"
    drives = {"scsi20": DATA_DISK.replace("100G", size), "scsi0": f"{home.vm.config.values['scsi0']},backup=0"}
    home.saved_configs |= dict.fromkeys(archives, home.vm.config._replace(values=home.vm.config.values | drives))
    disk, mounted = folder / "disk.raw", folder / "mounted"
    sh(f"mkfs.ext4 -qF {disk} {size} && mkdir -p {mounted}")
    sh(f"mount -o loop,commit=3600,noinit_itable {disk} {mounted} && mkdir -p {mounted}/{SAVED}/0")
    try:
        yield disk, mounted / SAVED
    finally:
        sh(f"umount {mounted} && rm {disk}")


def add_photo(folder, path):
    sh(f"dd if={folder}/photo of={path} bs=1M conv=fsync status=none")


def format_writer(path, previous=""):
    return shlex.join([PYTHON, *nightly_unit.format_writer(str(path), nightly_unit.Sharing(previous, 0))[1:]])


def back_up(home, restic, size_bytes, file_bytes):
    """Return the newest of homelab's archives, and one of the same stream as vzdump alone would write it."""
    folder = home.folder
    (folder / "photo").write_bytes(os.urandom(PHOTO_BYTES))
    first, second, *later = (home.save(80 + night, "hdd") for night in range(NIGHTS))
    ordinary = home.save(79, is_ours=False)
    stream = folder / "night.vma"

    with mounting_disk(home, [first, second, *later, ordinary], size_bytes) as (disk, saved):
        for number in range(size_bytes // file_bytes):
            (saved / str(number // ALBUM_PHOTOS)).mkdir(exist_ok=True)
            (saved / f"{number // ALBUM_PHOTOS}/{number}.jpg").write_bytes(os.urandom(file_bytes))
        add_photo(folder, saved / LOST)
        dump = f"rm -f {stream} && vma create {stream} -d format=raw:drive-scsi20={disk}"
        sh(f"sync -f {saved} && {dump} && {format_writer(home.find_path(first))} <{stream} && rm {stream}")
        sh(f"cd {saved} && {restic} init && {restic} backup . && rm {LOST}")

        add_photo(folder, saved / RECENT)
        sh(f"dumpe2fs -h {disk} 2>&1 | grep needs_recovery && {dump}")
        sh(f"cd {saved} && for _ in $(seq {NIGHTS - 1}); do {restic} backup .; done")

    sh(f"{format_writer(home.find_path(second), first)} <{stream}")
    say(f"A stream of {stream.stat().st_size / MIB:.0f} MiB:")
    sh(f"zstd -q --rm {stream} -o {home.find_path(ordinary)} && zstd -dc {home.find_path(second)} | vma verify -")
    for archive in later:
        sh(f"cp --reflink {home.find_path(second)} {home.find_path(archive)}")
    return later[-1], ordinary


def generate(home, size_gib):
    """Return an archive of a real file system with this much in photos, whose clusters each compress to a block."""
    archive = home.save(78, "hdd")
    with mounting_disk(home, [archive], size_gib * GIB) as (disk, saved):
        for number in range(size_gib * GIB // PHOTO_BYTES):
            (saved / str(number // ALBUM_PHOTOS)).mkdir(exist_ok=True)
            with (saved / f"{number // ALBUM_PHOTOS}/{number}.jpg").open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, PHOTO_BYTES)
        sh(f"sync -f {saved}")
        add_photo(home.folder, saved / RECENT)

        writing = ["bash", "-c", format_writer(home.find_path(archive))]
        with disk.open("rb", buffering=0) as image, subprocess.Popen(writing, stdin=subprocess.PIPE) as writer:
            clusters = fill_holes(image, size_gib * GIB)
            writer.stdin.writelines(format_stream(clusters, sizes={"scsi20": disk.stat().st_size}))
        assert writer.returncode == 0
    sh(f"fsfreeze --freeze {home.store} && fsfreeze --unfreeze {home.store}")  # XFS writes its log and metadata
    return archive


def fill_holes(image, size_bytes):
    """Yield the image's clusters, with this many bytes of ones in those that were never written."""
    ones, data_offset = b"\1" * CLUSTER_BYTES, -1
    drive_bytes = os.fstat(image.fileno()).st_size
    for number in range(drive_bytes // CLUSTER_BYTES):
        offset = number * CLUSTER_BYTES
        if data_offset < offset:
            try:
                data_offset = image.seek(offset, os.SEEK_DATA)
            except OSError:
                data_offset = drive_bytes

        if data_offset < offset + CLUSTER_BYTES:
            (cluster,) = list_clusters(1, io.BytesIO(os.pread(image.fileno(), CLUSTER_BYTES, offset)))
            yield cluster._replace(number=number)
        else:
            yield Cluster(1, number, ones if size_bytes > 0 else b"")
            size_bytes -= CLUSTER_BYTES
