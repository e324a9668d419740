"""Archives are written to exFAT and NFS, and read in place, with a real kernel, FUSE, LVM and systemd.

The tests share one host and run in this order. Add `-s` to see the writer's speed, which emulation slows down.
"""

from __future__ import annotations

import io
import os
import re
import shlex
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.host_programs.show_drive import SHOWN_PATH
from homelab.clients.proxmox.host_programs.source import join_modules
from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Failed
from homelab.model import GIB, MIB
from homelab.operations.volume_restore import transfer
from homelab.operations.volume_restore.image import Extent, FileSystem, Image, SavedDirectory, show_in_place
from real.container import call
from real_vm.host import Host
from support.fake_shell import connect_host

EXFAT, NFS, LOCAL = "/mnt/pve/usb", "/mnt/pve/nas", "/root"
DEVICES = {EXFAT: "vdb", NFS: "vdc"}
SETTLE_TIMEOUT_S = 120
MAKE_FOLDERS = f"""
set -e
mkfs.exfat /dev/vdb && mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 /dev/vdc
mkdir -p {EXFAT} {NFS} /export && mount -t exfat /dev/vdb {EXFAT} && mount /dev/vdc /export
systemctl start nfs-server && exportfs -o rw,no_root_squash,no_subtree_check 127.0.0.1:/export
mount -t nfs 127.0.0.1:/export {NFS}
"""
MAKE_STREAM = """
set -e
truncate -s 200M disk && printf 'label: gpt\\n,60M\\n,\\n' | sfdisk -q disk && loop=$(losetup -Pf --show disk)
udevadm settle && vgcreate guest ${loop}p2 && lvcreate -n swap -L 8m guest && lvcreate -n root -L 100m guest
for place in partition:${loop}p1 logical:/dev/guest/root; do
    name=${place%%:*} device=${place#*:}
    mkfs.ext4 -q $device && mkdir $name && mount -o commit=600 $device $name && mkdir $name/volume
    head -c 12M /dev/urandom >$name/volume/film && sync -f $name
    echo $name | dd of=$name/volume/recent conv=fsync status=none
done
cp --sparse=always disk saved.raw && dumpe2fs -h ${loop}p1 | grep needs_recovery
umount partition logical && vgchange -an guest && losetup -d $loop && rm disk
python3 /usr/lib/pvelab/vma_streams.py saved.raw scsi0 | zstd -1 >stream.zst
"""
"""A disk with ext4 in a partition and in a logical volume. Each has a file whose name is only in the journal."""


class Connection:
    """Takes the place of SSH."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def run(self, command, *, stdin=None, **_):
        result = self._host.try_line(shlex.join(command), stdin or b"")
        return CommandResult(result.exit_code, result.out.decode(errors="replace"), result.err.decode(), result.out)

    def stream(self, command, on_stdout, **options):
        result = self.run(command, **options)
        on_stdout(result.raw_stdout)
        return result


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    cache = Path(os.environ["REAL_VM_DIRECTORY"])
    call("ip", "link", "set", "lo", "up")
    host = Host(cache / "host", cache / "run-host", has_zfs=False)
    try:
        host.start()
        host.run(MAKE_FOLDERS)
        host.run(MAKE_STREAM)
        host.run(format_backup(LOCAL))
        yield host
    finally:
        host.cut_power()


def format_backup(folder: str) -> str:
    return f"zstd -dc stream.zst | {shlex.join(nightly_unit.format_writer(f'{folder}/archive', GIB))}"


def open_volumes(host: Host, path: str) -> list[SavedDirectory]:
    """Return the volume in the logical volume, and the one in the partition."""
    image = show_in_place(connect_host(Connection(host)), path, "scsi0")
    return [SavedDirectory(file_system, "/volume") for file_system in image.list_file_systems()]


def open_partition(host: Host, path: str) -> SavedDirectory:
    """Return that volume without a search, which takes a minute under emulation."""
    image = Image(connect_host(Connection(host)), SHOWN_PATH, (path, "scsi0"))
    return SavedDirectory(FileSystem(image, Extent(MIB, 60 * MIB)), "/volume")


def read_file(volume: SavedDirectory, name: str) -> bytes:
    packed = io.BytesIO()
    transfer.copy(volume._replace(parts=[name]), lambda pipe: packed.write(pipe.readall()), int)
    with tarfile.open(fileobj=io.BytesIO(packed.getvalue())) as files:
        return files.extractfile(f"./{name}").read()


def read_written_bytes(host: Host, device: str) -> int:
    return int(host.run(f"sync && cat /sys/block/{device}/stat").split()[6]) * 512


def list_leftovers(host: Host) -> str:
    """Return the loop devices, FUSE connections, mounts and processes of a read."""
    return host.run(
        "losetup --list --noheadings; ls /sys/fs/fuse/connections /srv -1 | grep -v -e : -e '^$';"
        "grep -hs drive.raw /proc/*/mountinfo; pgrep -ax tar; pgrep -af '^python3 -I - '; true"
    )


def wait_until_nothing_is_left(host: Host) -> None:
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while left := list_leftovers(host):
        assert time.monotonic() < deadline, left
        time.sleep(1)


def start_slow_read(host: Host) -> None:
    """Start a copy whose receiver takes only its beginning, and wait until that has arrived."""
    volume = open_partition(host, f"{LOCAL}/archive")
    reader = shlex.join(["python3", "-I", "-", f"{LOCAL}/archive", "scsi0", *volume.format_pack_command()])
    assert host.try_line("rm -f begun; cat >reader.py", join_modules("show_drive").encode()).exit_code == 0
    host.run(f"({reader} <reader.py | (head -c 1M >/dev/null; touch begun; exec sleep 9999)) &>/dev/null &")
    host.run("until test -e begun; do sleep 1; done")
    assert "drive.raw" in list_leftovers(host)


@pytest.mark.parametrize("folder", [EXFAT, NFS])
def test_writer_writes_nothing_twice_and_a_logical_volume_is_read_in_place(host: Host, folder: str) -> None:
    def measure(line: str) -> tuple[float, int]:
        before_bytes, began = read_written_bytes(host, DEVICES[folder]), time.monotonic()
        host.run(line)
        return time.monotonic() - began, read_written_bytes(host, DEVICES[folder]) - before_bytes

    plain_s, _ = measure(f"dd if=stream.zst of={folder}/plain bs=4M iflag=fullblock oflag=dsync status=none")
    writer_s, written_bytes = measure(format_backup(folder))

    size_bytes = int(host.run(f"stat -c %s {folder}/archive"))
    sizes = f"{written_bytes / MIB:.1f} MiB for {size_bytes / MIB:.1f}"
    sys.stdout.write(f"The writer takes {writer_s:.1f} s and writes {sizes}. dd takes {plain_s:.1f} s.\n")
    assert size_bytes <= written_bytes < 1.05 * size_bytes
    host.run(f"zstd -dc <{folder}/archive | cmp - <(zstd -dc stream.zst)")
    assert read_file(open_volumes(host, f"{folder}/archive")[0], "recent") == b"logical\n"


def test_damaged_frame_fails_the_copy_and_spares_the_other_files(host: Host) -> None:
    host.run("cp archive damaged && dd if=/dev/zero of=damaged bs=1 count=9 seek=6M conv=notrunc status=none")
    volume = open_partition(host, f"{LOCAL}/damaged")

    with pytest.raises(Failed, match="it is damaged at byte"):
        read_file(volume, "film")

    assert read_file(volume, "recent") == b"partition\n"
    wait_until_nothing_is_left(host)


@pytest.mark.parametrize("victim", ["-f '^python3 -I - '", "-x tar", "-x sleep"], ids=["reader", "tar", "receiver"])
def test_nothing_outlives_a_killed_command(host: Host, victim: str) -> None:
    start_slow_read(host)

    host.run(f"kill -KILL $(pgrep -n {victim})")

    wait_until_nothing_is_left(host)


def test_host_shuts_down_during_a_read(host: Host) -> None:
    host.run(f"umount {NFS}")
    start_slow_read(host)

    console = host.shut_down()

    assert "reboot: Power down" in console
    assert re.findall(r"(?i)timed out|failed (?:to )?unmount|Waiting for process|blocked for more", console) == []
