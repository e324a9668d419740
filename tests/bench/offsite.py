"""Measure the off-site copy of a real vma stream, compared with restic on the files and on the unfiltered stream.

The disk is ext4 with photos. The second night adds a few, and the third deletes every fifth. homelab's host program
sends each archive to rclone's REST server on 127.0.0.1, through a relay that counts the bytes. A night's figures
include everything that the program does, such as its listings.

It needs root, Debian's python3, zstd, GNU time, restic, rclone and Proxmox's vma, and six times the data in TMPDIR.
"""

import argparse
import json
import os
import shutil
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.speed import Figure
from bench.store import MIB, PYTHON, read_cpu_s, say, sh, write_stream
from homelab.clients.proxmox.host_programs.source import join_modules

PHOTO_MIB = 4
ALBUM_PHOTOS = 100
FILES_AIM, UNFILTERED_AIM = 2, 0.1
NAME, CLUSTER, PASSPHRASE = "homelab-offsite", "abcd1234", "benchmark"
TIME = "/usr/bin/time"


def add_arguments(parser):
    parser.add_argument("--mib", type=int, default=5120, help="the photos on the disk; a tenth of it is measured too")
    parser.add_argument("--photos", type=int, default=5, help=f"how many photos of {PHOTO_MIB} MiB a night adds")


def main(arguments):
    programs = (PYTHON, "zstd", TIME, "restic", "rclone", "vma")
    if os.geteuid() or not all(map(shutil.which, programs)):
        raise argparse.ArgumentError(None, f"it needs root, {', '.join(programs)}")

    for size_mib in (arguments.mib // 10, arguments.mib):
        with (
            tempfile.TemporaryDirectory() as name,
            mounting_library(Path(name), size_mib + arguments.photos * PHOTO_MIB) as library,
            serving(Path(name)) as relay,
        ):
            figures = measure(library, Host(Path(name), relay), size_mib, arguments.photos)
    for figure in figures:
        say(figure)
    return int(not all(figure.is_kept for figure in figures))


def measure(library, host, size_mib, new_photos):
    """Print the measurements for a library of this size, and return the figures that have a limit."""
    library.add_photos(size_mib // PHOTO_MIB)
    stream_bytes = library.back_up(host.archive)
    say(f"A stream of {stream_bytes / MIB:.0f} MiB:")
    say(f"  the filter alone: {host.time_filter()}")
    host.claim()
    say(f"  first night:  {host.send(night=1)}")
    host.send_without_homelab(library)

    library.add_photos(new_photos)
    library.back_up(host.archive)
    say(f"  second night: {host.send(night=2)}")
    filtered_bytes = host.relay.uploaded.total()
    files_bytes, unfiltered_bytes = host.send_without_homelab(library)
    say(f"    restic on the files:       {format_mib(files_bytes)} up")
    say(f"    restic without the filter: {format_mib(unfiltered_bytes)} up")
    say(f"    {host.describe_sizes()}")
    say(f"  weekly work after the first copy has expired: {host.expire_and_check(night=2)}")

    library.delete_every_fifth_photo()
    library.back_up(host.archive)
    say(f"  third night:  {host.send(night=3)}")
    say(f"  weekly work after the deleted photos have expired: {host.expire_and_check(night=3)}")
    say(f"    {host.describe_sizes()}")

    host.compare_copy(night=3, disk=library.disk)
    say("  vma then extracts the same disk from the last copy")
    return [
        Figure("the second night, compared with restic on the files", filtered_bytes / files_bytes, FILES_AIM),
        Figure("the second night, compared with no filter", filtered_bytes / unfiltered_bytes, UNFILTERED_AIM),
    ]


class Library:
    """A disk with albums of photos, which do not compress. It is frozen except while they change."""

    def __init__(self, disk, mounted):
        self.disk, self.mounted = disk, mounted
        self._photos = []

    def add_photos(self, count):
        with self._thawing():
            for number in range(len(self._photos), len(self._photos) + count):
                photo = self.mounted / f"{number // ALBUM_PHOTOS}/{number}.jpg"
                photo.parent.mkdir(exist_ok=True)
                photo.write_bytes(os.urandom(PHOTO_MIB * MIB))
                self._photos.append(photo)

    def delete_every_fifth_photo(self):
        """Most of restic's packs then have both used and unused data, so the pruning has to download some."""
        with self._thawing():
            for photo in self._photos[::5]:
                photo.unlink()
            sh(f"sync -f {self.mounted} && fstrim {self.mounted}")

    def back_up(self, archive):
        """Write an archive, and return the size of its stream."""
        stream = self.disk.with_suffix(".vma")
        write_stream(self.disk, stream)
        size_bytes = stream.stat().st_size
        sh(f"zstd -qf --rm {stream} -o {archive}")
        return size_bytes

    @contextmanager
    def _thawing(self):
        sh(f"fsfreeze --unfreeze {self.mounted}")
        try:
            yield
        finally:
            sh(f"fsfreeze --freeze {self.mounted}")


@contextmanager
def mounting_library(folder, size_mib):
    disk, mounted = folder / "disk.raw", folder / "mounted"
    sh(f"mkfs.ext4 -qF {disk} {size_mib * 5 // 4 + 1024}M && mkdir {mounted}")
    sh(f"mount -o loop,noatime,noinit_itable {disk} {mounted} && fsfreeze --freeze {mounted}")
    try:
        yield Library(disk, mounted)
    finally:
        sh(f"fsfreeze --unfreeze {mounted}; umount {mounted}")


class Host:
    """Runs the host program with its paths in a folder. Its restic notes its arguments and its memory."""

    def __init__(self, folder, relay):
        self.folder, self.relay = folder, relay
        self.archive = folder / "night.vma.zst"
        self._work_dir = folder / "work" / NAME
        self._program = folder / "shared" / NAME / "program.py"
        self._settings = {"address": f"{relay.address}/homelab", "passphrase": PASSPHRASE, "login": "", "mbit": 0}

        self._source = join_modules("offsite_main")
        for path, own in (("/etc/pve/priv", "shared"), ("/var/lib", "work"), ("/etc/pve/pve-root-ca.pem", "ca.pem")):
            assert f'"{path}"' in self._source
            self._source = self._source.replace(f'"{path}"', f'"{folder / own}"')
        sh(f"cd {folder} && mkdir shared work bin && touch ca.pem")

        timed = f'exec {TIME} -q -a -o {folder}/memory -f %M {shutil.which("restic")} "$@"'
        (folder / "bin/restic").write_text(f'#!/bin/sh\necho "$@" >{relay.arguments_file}\n{timed}\n')
        (folder / "bin/restic").chmod(0o755)
        self._ask("provide", program=self._source)

    def claim(self):
        self._ask("claim", is_new=True, cluster=CLUSTER, label="", content="claim")

    def time_filter(self):
        steady = f"{PYTHON} -I {self._program} steady zstd -dc {self.archive}"
        cpu_s = read_cpu_s()
        memory_kib = int(sh(f"{TIME} -f %M {steady} 2>&1 >/dev/null"))
        return f"{read_cpu_s() - cpu_s:.1f} CPU s with zstd, {memory_kib // 1024} MiB of memory"

    def send(self, night):
        """Upload the archive without the weekly work, and describe what that took."""
        cost = self._run_order(night, expired=[], checked_at=time.time())
        uploaded, downloaded = self.relay.uploaded.total(), self.relay.downloaded.total()
        return f"{format_mib(uploaded)} up, {format_mib(downloaded)} down, {cost}"

    def expire_and_check(self, night):
        """Forget all archives but this night's, check and prune. Describe what that took."""
        copies = self._read_state()["copies"]
        expired = [copy["id"] for copy in copies if copy["name"].endswith(".vma") and copy["saved_at"] != night]
        cost = self._run_order(night, expired=expired, checked_at=0)

        checked, pruned = self.relay.downloaded["check"], self.relay.downloaded["prune"]
        return (
            f"{cost}\n    the check downloads {format_mib(checked)}, and the pruning {format_mib(pruned)}, "
            f"which uploads {format_mib(self.relay.uploaded['prune'])}"
        )

    def send_without_homelab(self, library):
        """Return the bytes that restic uploads for the files, and for the unfiltered stream."""
        sources = {"files": library.mounted, "unfiltered": f"--stdin-from-command -- zstd -dc {self.archive}"}
        uploaded = []
        for name, source in sources.items():
            repository = f"-r {self.relay.address}/{name} --cache-dir {self.folder}/cache"
            restic = f"RESTIC_PASSWORD={PASSPHRASE} restic -q {repository}"
            if not (self.folder / "served" / name).exists():
                sh(f"{restic} init")
            self.relay.reset()
            sh(f"{restic} backup {source}")
            uploaded.append(self.relay.uploaded.total())
        return uploaded

    def describe_sizes(self):
        stored, cached = count_bytes(self.folder / "served/homelab"), count_bytes(self._work_dir / "cache")
        return f"the repository has {format_mib(stored)}, and restic's cache {cached / 1024:.0f} KiB"

    def compare_copy(self, night, disk):
        sh(f"{PYTHON} -I {self._program} dump {NAME} night-{night}.vma | vma extract - {self.folder}/out")
        sh(f"cmp {disk} {self.folder}/out/disk-drive-scsi0.raw")

    def _run_order(self, night, expired, checked_at):
        """Return the CPU time of all its processes, and the memory of the largest."""
        command = ["zstd", "-dc", str(self.archive)]
        upload = {"name": f"night-{night}.vma", "saved_at": night, "label": "", "is_archive": True, "command": command}
        self._ask("provide", program=self._source, order={"cluster": CLUSTER, "expired": expired, "uploads": [upload]})
        (self._work_dir / "state.json").write_text(json.dumps(self._read_state() | {"checked_at": checked_at}))
        (self.folder / "memory").write_text("")
        self.relay.reset()

        cpu_s = read_cpu_s()
        sh(f"PATH={self.folder}/bin:$PATH {PYTHON} -I {self._program} send {NAME}")
        cpu_s = read_cpu_s() - cpu_s

        state = self._read_state()
        assert not state["error"], state["error"]
        assert not state.get("check_error"), state["check_error"]
        assert "damaged_at" not in state
        memory_kib = max(map(int, (self.folder / "memory").read_text().split()))
        return f"{cpu_s:.1f} CPU s, {memory_kib // 1024} MiB of memory"

    def _read_state(self):
        return json.loads((self._work_dir / "state.json").read_text())

    def _ask(self, verb, **fields):
        request = json.dumps({"settings": self._settings, "may_install": False, **fields})
        printed = subprocess.check_output([PYTHON, "-I", "-c", self._source, verb, NAME], input=request, text=True)
        assert "failure" not in json.loads(printed), printed


class Relay(socketserver.ThreadingTCPServer):
    """Passes each connection on to the REST server. It counts the bytes separately for checks and for pruning."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.address = f"rest:http://127.0.0.1:{self.server_address[1]}"
        self.server_socket = folder / "rest.socket"
        self.arguments_file = folder / "arguments"
        """Has the arguments of the restic that is running."""
        self._lock = threading.Lock()
        self.reset()

    def reset(self):
        self.uploaded, self.downloaded = Counter(), Counter()
        self.arguments_file.write_text("")

    def finish_request(self, request, _client_address):
        words = self.arguments_file.read_text().split()
        verb = next((word for word in words if word in ("check", "prune")), "other")
        with socket.socket(socket.AF_UNIX) as server:
            server.connect(str(self.server_socket))
            upload = threading.Thread(target=self._copy, args=(request, server, self.uploaded, verb))
            upload.start()
            self._copy(server, request, self.downloaded, verb)
            upload.join()

    def _copy(self, source, target, counts, verb):
        with suppress(ConnectionError):
            while content := source.recv(MIB):
                with self._lock:
                    counts[verb] += len(content)
                target.sendall(content)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)


@contextmanager
def serving(folder):
    """Run a REST server for the repositories in `served`, and yield the relay to it."""
    (folder / "served").mkdir()
    with Relay(folder) as relay:
        options = ["--quiet", "--config=", f"--addr=unix://{relay.server_socket}"]
        with subprocess.Popen(["rclone", "serve", "restic", *options, folder / "served"]) as rclone:
            threading.Thread(target=relay.serve_forever).start()
            try:
                while not relay.server_socket.exists():
                    assert rclone.poll() is None
                    time.sleep(0.1)
                yield relay
            finally:
                relay.shutdown()
                rclone.terminate()


def count_bytes(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def format_mib(size_bytes):
    return f"{size_bytes / MIB:.1f} MiB"
