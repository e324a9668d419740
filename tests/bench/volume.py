"""Time how `restore-volume` unpacks a backup and copies a volume, compared with a bare pipeline of the same programs.

This machine plays the host, the VM and the laptop, through an sshd of its own on 127.0.0.1. It needs root, sshd, zstd
and Proxmox's vma, and 12 GiB in TMPDIR. pvesm, systemd-run and sudo are stand-ins. The command's requests to Proxmox
and k3s, whose number does not depend on the volume, are left out.
"""

import argparse
import os
import resource
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from bench.speed import Figure
from homelab.clients.proxmox import unpack_unit
from homelab.clients.proxmox.ssh_transport import SshTransport
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import SshPool
from homelab.operations.volume_restore import transfer
from homelab.operations.volume_restore.image import Image, SavedDirectory
from homelab.operations.volume_restore.swap import LiveDirectory
from homelab.operations.volume_restore.volumes import Volume
from support.fake_shell import connect_host
from support.unpacking_host import SCRIPT, write_stand_ins

MIB = 1 << 20
DRIVE_BYTES = 4096 * MIB
TIME_AIM, MEMORY_AIM = 1.2, 1.1
VOLUMES = {"50,000 files of 4 KiB": (50_000, 4096), "4 files of 500 MiB": (4, 500 * MIB)}
BARE_PIPELINE = """
set -e -o pipefail
$SSH "cd $STORAGE && zstd -dc a.vma.zst | vma extract - -d drive-scsi20 old" >/dev/null
$SSH "unshare -m sh -c 'mount $STORAGE/old/disk-drive-scsi20.raw /mnt &&
    tar -C /mnt/volume --numeric-owner --xattrs --xattrs-include=* --sparse --format=posix -cf - .'" |
    $SSH "mkdir $STORAGE/live && tar -C $STORAGE/live --numeric-owner --xattrs --xattrs-include=* -xpf - &&
        sync -f $STORAGE/live"
"""


def add_arguments(parser):
    parser.add_argument("--times", type=int, default=3, help="how often to run each of the two")


def main(arguments):
    if os.geteuid() or not all(map(shutil.which, ("sshd", "vma", "zstd"))):
        raise argparse.ArgumentError(None, "it needs root, sshd, vma and zstd")

    figures = []
    with tempfile.TemporaryDirectory() as name, serving(Path(name)) as port:
        folder = Path(name)
        for title, (count, size_bytes) in VOLUMES.items():
            write_archive(folder, *((count // 10, size_bytes) if count >= 10 else (count, size_bytes // 10)))
            _, small_kib = run_apart(restore, folder, port)
            write_archive(folder, count, size_bytes)
            pairs = [
                (run_apart(restore, folder, port), run_apart(run_bare, folder, port)) for _ in range(arguments.times)
            ]

            times = ", ".join(f"{ours[0]:.1f} s against {bare[0]:.1f} s" for ours, bare in pairs)
            figures.append(Figure(f"{title}: {times}", median(ours[0] / bare[0] for ours, bare in pairs), TIME_AIM))
            large_kib = max(ours[1] for ours, _ in pairs)
            memory = f"the memory, {large_kib // 1024} MiB, compared with a tenth of that volume"
            figures.append(Figure(memory, large_kib / small_kib, MEMORY_AIM))
            sys.stdout.write(f"{figures[-2]}\n{figures[-1]}\n")
    return int(not all(figure.is_kept for figure in figures))


@contextmanager
def serving(folder):
    """Run an sshd that accepts only a new key, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
    (folder / "known_hosts").write_text(f"[127.0.0.1]:{port} {(folder / 'key.pub').read_text()}")
    Path("/run/sshd").mkdir(exist_ok=True)
    settings = (
        *(f"ListenAddress=127.0.0.1:{port}", f"HostKey={folder}/key", f"AuthorizedKeysFile={folder}/key.pub"),
        *("StrictModes=no", "AuthenticationMethods=publickey", "PidFile=none", "LogLevel=QUIET"),
        f"SetEnv=STORAGE={folder} PATH={write_stand_ins(folder / 'bin', without=['vma'])}",
    )
    with subprocess.Popen([shutil.which("sshd"), "-D", "-f", os.devnull, *(f"-o{one}" for one in settings)]) as sshd:
        try:
            yield port
        finally:
            sshd.terminate()


def write_archive(folder, count, size_bytes):
    volume = folder / "tree/volume"
    for number in range(count):
        directory = volume / str(number // 500)
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / str(number)).open("wb") as file:
            file.writelines(os.urandom(min(MIB, size_bytes - done)) for done in range(0, size_bytes, MIB))
    sh("mkfs.ext4", "-qF", "-d", folder / "tree", folder / "drive.raw", f"{DRIVE_BYTES // 1024}k")
    sh("rm", "-r", folder / "tree")
    sh("vma", "create", folder / "a.vma", "-d", f"format=raw:drive-scsi20={folder}/drive.raw")
    sh("zstd", "-1qf", "--rm", folder / "a.vma")
    sh("rm", folder / "drive.raw")


def run_apart(work, folder, port):
    """Return the seconds that the work takes in a new process, and that process's peak memory in KiB."""
    sh("sync")
    with ProcessPoolExecutor(1) as pool:
        figures = pool.submit(measure, work, folder, port).result()
    sh("rm", "-rf", folder / "old", folder / "live", folder / "scratch.raw")
    return figures


def measure(work, folder, port):
    began = time.monotonic()
    work(folder, port)
    return time.monotonic() - began, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def restore(folder, port):
    settings = SshSettings("root", folder / "key", folder / "known_hosts", folder)
    with SshPool(settings) as to_host, SshPool(settings) as to_vm:
        host = connect_host(SshTransport("", to_host.node("127.0.0.1", port), "root"))
        image = Image(host, f"{folder}/scratch.raw")
        unpack = unpack_unit.format_command(
            [image.path, str(DRIVE_BYTES), "local", "1", "scsi20", "local:backup/a.vma.zst"]
        )
        assert host.stream(unpack, len, SCRIPT).exit_code == 0

        (file_system,) = image.list_file_systems()
        assert "/volume" in file_system.list_directories("/")
        source = SavedDirectory(file_system, "/volume")
        live = LiveDirectory(Volume("default/app", "vm", f"{folder}/live"), to_vm.node("127.0.0.1", port))
        live.require_room(source.measure_bytes())
        transfer.copy(source, live.receive, int)
        live.swap(0)


def run_bare(folder, port):
    ssh = ["ssh", "-F", os.devnull, "-i", f"{folder}/key", f"-oUserKnownHostsFile={folder}/known_hosts", f"-p{port}"]
    variables = os.environ | {"SSH": shlex.join([*ssh, "root@127.0.0.1"]), "STORAGE": str(folder)}
    subprocess.run(["bash", "-c", BARE_PIPELINE], env=variables, check=True)


def sh(*words):
    subprocess.run(list(map(str, words)), check=True, stdout=subprocess.DEVNULL)
