"""A guest's /etc/fstab, and the commands `mount`, `umount`, `blkid`, `mkfs.ext4`, `e2fsck`, `lsblk` and `df`.

The messages and exit codes are those of util-linux 2.38, e2fsprogs 1.47 and coreutils 9.1.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pvelab.guest.disks import SYSTEM_LABELS, SYSTEM_TYPES, DataDisk
from pvelab.network.machines import UsageError, read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process
    from pvelab.shell.files import FileSystem

FSTAB = "/etc/fstab"
BY_UUID = "/dev/disk/by-uuid/"
FAILED = 32
"""The exit code of mount and umount if the kernel refuses."""
_DEVICE_TIMEOUT_S = 90.0
_DMESG = "\n       dmesg(1) may have more information after failed mount system call."
_INCONSISTENT = "UNEXPECTED INCONSISTENCY; RUN fsck MANUALLY."
_UNREADABLE = """Warning: could not erase sector 2: Input/output error
Warning: could not read block 0: Input/output error
Warning: could not erase sector 0: Input/output error
ext2fs_write_inode_full: Input/output error while writing reserved inodes"""


@dataclass(frozen=True, slots=True)
class Line:
    """An entry of /etc/fstab. `source` is a path, even if the entry uses UUID=."""

    source: str
    point: str
    options: tuple[str, ...]
    is_checked: bool = False
    """Whether systemd checks the file system first, as the sixth field says."""

    @property
    def is_bind(self) -> bool:
        """Whether this is a bind mount."""
        return "bind" in self.options

    @property
    def may_fail(self) -> bool:
        """Does the machine boot without it?"""
        return "nofail" in self.options

    @property
    def device_timeout_s(self) -> float:
        """How long systemd waits for its device."""
        prefix = "x-systemd.device-timeout="
        given = [one.removeprefix(prefix) for one in self.options if one.startswith(prefix)]
        return float(given[-1].removesuffix("s")) if given else _DEVICE_TIMEOUT_S


class MountFailed(Exception):
    """The reason, as mount(8) says it, and the line that cannot be mounted."""

    def __init__(self, line: Line, reason: str) -> None:
        super().__init__(reason)
        self.line = line


class SourceMissing(MountFailed):
    """The device or directory does not exist. systemd waits for a missing device."""


class CheckFailed(MountFailed):
    """The file system has failed its check, so systemd does not try to mount it."""


def read_fstab(files: FileSystem) -> list[Line]:
    """Return the fstab entries other than those of the OS itself."""
    text = files.read(FSTAB).decode() if files.is_file(FSTAB) else ""
    rows = [line.split() for line in text.splitlines() if not line.lstrip().startswith("#")]
    rows = [[re.sub("^UUID=", BY_UUID, row[0]), *row[1:]] for row in rows if len(row) >= 4]
    lines = [
        Line(_unescaped(row[0]), _unescaped(row[1]), tuple(row[3].split(",")), row[5:6] not in ([], ["0"]))
        for row in rows
    ]
    return [line for line in lines if line.source.startswith("/") and line.point.startswith("/")]


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), field)


def attach(guest: GuestMachine, line: Line) -> None:
    """Mount an fstab entry. Raises MountFailed."""
    if not guest.files.exists(line.point):
        raise MountFailed(line, "mount point does not exist.")
    if not guest.files.exists(line.source):
        raise SourceMissing(line, f"special device {line.source} does not exist.")
    if guest.files.is_file(line.point) != (line.is_bind and guest.files.is_file(line.source)):
        raise MountFailed(line, "mount point is not a directory.")
    if line.is_bind:
        guest.files.bind(line.source, line.point)
    else:
        _attach_disk(guest, line)
    guest.devices.show_mounts()


def mount_all(guest: GuestMachine) -> bool:
    """Mount everything at boot. Return False if a required mount is missing."""
    lines, failed_lines = read_fstab(guest.files), list[Line]()
    for line in lines:
        try:
            reach(guest, line.point, lines)
        except MountFailed as failed:
            if failed.line not in failed_lines:
                note_failure(guest, failed)
            failed_lines += [failed.line, line]
    return all(line.may_fail for line in failed_lines)


def reach(guest: GuestMachine, path: str, lines: Sequence[Line]) -> None:
    """Mount everything that a path needs, using systemd's loaded copy of /etc/fstab. Raises MountFailed."""
    for line in sorted(lines, key=lambda line: len(line.point)):
        if not f"{path}/".startswith(f"{line.point}/") or guest.files.mount_at(line.point):
            continue
        others = [one for one in lines if one is not line]
        reach(guest, line.point, others)
        if line.is_bind:
            reach(guest, line.source, others)
        for place in (line.source, line.point) if line.is_bind else (line.point,):
            if not guest.files.exists(place):  # only newer releases of systemd create a file as a mount point
                guest.files.make_folder(place, parents=True)
        disk = _find_data_disk(guest, line.source)
        if line.is_checked and disk and disk.has_errors:
            raise CheckFailed(line, f"{disk.label}: {_INCONSISTENT}")
        attach(guest, line)


def _find_data_disk(guest: GuestMachine, device: str) -> DataDisk | None:
    name = guest.devices.at(device)
    held = guest.devices.disks[name].held if name else None
    return held if isinstance(held, DataDisk) else None


def mount_unit(point: str) -> str:
    """Return the name of the systemd mount unit for a directory."""
    return f"{_escaped(point)}.mount"


def _escaped(path: str) -> str:
    return path[1:].replace("-", "\\x2d").replace("/", "-")


def note_failure(guest: GuestMachine, failed: MountFailed) -> None:
    """Write to the journal what systemd says of a mount that failed."""
    point, source, unit = failed.line.point, failed.line.source, mount_unit(failed.line.point)
    if isinstance(failed, SourceMissing):
        device = f"{_escaped(source)}.device"
        texts = [f"{device}: Job {device}/start timed out.", f"Timed out waiting for device {device} - {source}."]
        texts.append(f"Dependency failed for {unit} - {point}.")
    elif isinstance(failed, CheckFailed):
        guest.journal.write(f"systemd-fsck@{_escaped(source)}.service", "systemd-fsck", str(failed))
        texts = [f"Dependency failed for {unit} - {point}."]
    else:
        guest.journal.write(unit, "mount", f"mount: {point}: {failed}")
        texts = [f"{unit}: Mount process exited, code=exited, status=32/n/a", f"Failed to mount {unit} - {point}."]
    for text in texts:
        guest.journal.write(unit, "systemd[1]", text)


def _attach_disk(guest: GuestMachine, line: Line) -> None:
    name, where = guest.devices.at(line.source), guest.files.resolved(line.point)
    if not name:
        raise MountFailed(line, f"{line.source} is not a block device.")
    device, disk = f"/dev/{name}", guest.devices.disks[name]
    held = disk.held if isinstance(disk.held, DataDisk) else DataDisk()
    if held.is_unreadable:
        raise MountFailed(line, f"can't read superblock on {device}.")
    if held.files is None:
        what = "wrong fs type, bad option, bad superblock"
        raise MountFailed(line, f"{what} on {device}, missing codepage or helper program, or other error.")
    there = guest.files.mount_at(where)
    if there and there.files is held.files:
        raise MountFailed(line, f"{device} already mounted on {where}.")
    if "x-systemd.growfs" in line.options:
        held.grow(disk.volume.size_bytes)
    held.files.mounted[0].device = device
    guest.files.mount(where, held.files)


def holds_pods(guest: GuestMachine, point: str) -> bool:
    """Return whether k3s or its pods, which outlive it, have open files in this mount."""
    mount = guest.files.mount_at(point)
    for folder in ("/var/lib/rancher/k3s", "/var/lib/kubelet/pods"):
        over = [one for one in guest.files.mounts if f"{folder}/".startswith(f"{one.point}/")]
        if guest.has_pods and mount and over and over[-1] is mount:
            return True
    return False


# --- the commands ---


async def mount(guest: GuestMachine, process: Process) -> int:
    """`mount DIRECTORY` for an fstab entry, and `mount -o ro PARTITION DIRECTORY` for the disk of another OS"""
    options, words = read_options(process, "o:")
    if options == {"-o": "ro"} and len(words) == 2:
        return _mount_system(guest, process, *map(process.path, words))
    if options or len(words) != 1:
        raise UsageError("only a folder of /etc/fstab, and -o ro PARTITION FOLDER, are known here")
    point = process.path(words[0])
    line = next((line for line in read_fstab(guest.files) if line.point == point), None)
    if line is None:
        process.print_error(f"mount: {point}: can't find in {FSTAB}.")
        return 1
    if process.user != "root":
        process.print_error(f"mount: {point}: must be superuser to use mount.{_DMESG}")
        return FAILED
    try:
        attach(guest, line)
    except MountFailed as failed:
        if isinstance(failed, SourceMissing) and line.may_fail:
            return 0
        if isinstance(failed, SourceMissing) and line.source.startswith(BY_UUID):
            process.print_error(f"mount: {point}: can't find UUID={line.source.removeprefix(BY_UUID)}.")
            return 1
        process.print_error(f"mount: {point}: {failed}{_DMESG}")
        return FAILED
    return 0


def _mount_system(guest: GuestMachine, process: Process, device: str, point: str) -> int:
    system = guest.devices.system_at(device)
    if not guest.files.exists(device):
        process.print_error(f"mount: {point}: special device {device} does not exist.{_DMESG}")
        return FAILED
    if system is None or system is guest.disk:
        raise UsageError("only the root partition of another system is known here")
    system.files.mounted[0].device = device
    guest.files.mount(point, system.files)
    guest.devices.show_mounts()
    return 0


async def umount(guest: GuestMachine, process: Process) -> int:
    """`umount DIRECTORY`"""
    options, words = read_options(process)
    if options or len(words) != 1:
        raise UsageError("only a folder is known here")
    point, trouble = process.path(words[0]), ""
    if not guest.files.exists(point):
        trouble = "no mount point specified."
    elif not guest.files.mount_at(point):
        trouble = "not mounted."
    elif process.user != "root":
        trouble = "must be superuser to unmount."
    elif holds_pods(guest, point):
        trouble = "target is busy."
    else:
        try:
            guest.files.unmount(point)
        except OSError:
            trouble = "target is busy."
    if trouble:
        process.print_error(f"umount: {point}: {trouble}")
        return FAILED
    guest.devices.show_mounts()
    return 0


async def blkid(guest: GuestMachine, process: Process) -> int:
    """`blkid -p -o value -s TYPE|LABEL|UUID DEVICE`: 2 for a disk that is empty, not there, or cannot be read"""
    options, words = read_options(process, "po:s:")
    if options.keys() != {"-p", "-o", "-s"} or options["-o"] != "value" or len(words) != 1:
        raise UsageError("only -p -o value -s TAG DEVICE is known here", 4)
    name = guest.devices.at(process.path(words[0]))
    if name and process.user != "root":
        process.print_error(f"blkid: error: {words[0]}: Permission denied")
        return 2
    held = guest.devices.disks[name].held if name else None
    if not isinstance(held, DataDisk):
        return 0 if held else 2  # a partition table is something, but no file system
    if held.is_unreadable or held.files is None:
        return 2
    value = {"TYPE": "ext4", "LABEL": held.label, "UUID": held.uuid}.get(options["-s"], "")
    if value:
        process.print(value)
    return 0


async def blockdev(guest: GuestMachine, process: Process) -> int:
    """`blockdev --getsize64 DEVICE`"""
    if process.argv[1:-1] != ["--getsize64"]:
        raise UsageError("only --getsize64 DEVICE is known here")
    if name := guest.devices.at(process.path(process.argv[-1])):
        process.print(str(guest.devices.disks[name].volume.size_bytes))
        return 0
    process.print_error(f"blockdev: cannot open {process.argv[-1]}: No such file or directory")
    return 1


async def resize2fs(guest: GuestMachine, process: Process) -> int:
    """`resize2fs DEVICE`: its file system gets as large as the disk"""
    _, words = read_options(process)
    name = guest.devices.at(process.path(words[0])) if len(words) == 1 else ""
    disk = guest.devices.disks[name] if name else None
    if disk is None or not isinstance(disk.held, DataDisk) or disk.held.files is None:
        process.print_error("resize2fs: Bad magic number in super-block")
        return 1
    disk.held.grow(disk.volume.size_bytes)
    return 0


async def mkfs_ext4(guest: GuestMachine, process: Process) -> int:
    """`mkfs.ext4 -q [-L LABEL] DEVICE`: it does not ask, whatever is on the disk"""
    options, words = read_options(process, "qL:")
    if "-q" not in options or len(words) != 1:
        raise UsageError("only -q, -L LABEL and a device are known here")
    name = guest.devices.at(process.path(words[0]))
    disk = guest.devices.disks[name] if name else None
    if disk is None:
        process.print_error(f"The file {words[0]} does not exist and no size was specified.")
    elif disk.held is guest.disk:
        process.print_error(f"{words[0]} is apparently in use by the system; will not make a filesystem here!")
    elif not isinstance(disk.held, DataDisk):
        raise UsageError("the lab formats no disk with a system on it")
    elif disk.held.files and any(one.files is disk.held.files for one in guest.files.mounts):
        process.print_error(f"{words[0]} is mounted; will not make a filesystem here!")
    elif process.user != "root":
        process.print_error("mkfs.ext4: Permission denied while trying to determine filesystem size")
    elif disk.held.is_unreadable:
        process.print_error(_UNREADABLE)
    else:
        disk.held.format(guest.clock.now, options.get("-L", "")[:16], disk.volume.size_bytes)
        guest.devices.show()
        return 0
    return 1


async def e2fsck(guest: GuestMachine, process: Process) -> int:
    """`e2fsck -p DEVICE` exits with 4 if there are errors, and `e2fsck -fy DEVICE` with 1 after repairing them"""
    options, words = read_options(process, "pfy")
    disk = _find_data_disk(guest, process.path(words[0])) if len(words) == 1 else None
    if set(options) not in ({"-p"}, {"-f", "-y"}) or disk is None or process.user != "root":
        raise UsageError("only -p or -fy and a data disk, as root, are known here", 16)
    if disk.is_unreadable or disk.files is None:
        why = "Input/output error" if disk.is_unreadable else "Bad magic number in super-block"
        process.print_error(f"e2fsck: {why} while trying to open {words[0]}")
        return 8
    if any(one.files is disk.files for one in guest.files.mounts):
        process.print(f"{words[0]} is mounted.")
        process.print_error("e2fsck: Cannot continue, aborting.\n\n")
        return 8
    if not disk.has_errors:
        process.print(f"{disk.label}: clean")
        return 0
    if "-p" in options:
        process.print(f"{disk.label} contains a file system with errors, check forced.")
        process.print(f"{disk.label}: Unattached inode 12")
        process.print_error(f"\n\n{disk.label}: {_INCONSISTENT}\n\t(i.e., without -a or -p options)")
        return 4
    disk.has_errors = False
    process.print(f"{disk.label}: ***** FILE SYSTEM WAS MODIFIED *****")
    return 1


def _list_block_devices(guest: GuestMachine) -> Iterator[tuple[str, ...]]:
    """Yield NAME, PKNAME, SERIAL, FSTYPE, LABEL and MOUNTPOINTS of each disk and partition."""
    for name, disk in sorted(guest.devices.disks.items()):
        device, held = f"/dev/{name}", disk.held
        points = [mount.point.replace(" ", r"\x20") for mount in guest.files.mounts if mount.files is held.files]
        mounted = r"\x0a".join([*points, "/"] if held is guest.disk else points)
        if isinstance(held, DataDisk) and held.files:
            yield device, "", disk.shown_serial, "ext4", held.label, mounted
        else:
            yield device, "", disk.shown_serial, "", "", ""
        places = {"1": mounted} | (
            {"15": "/boot/efi", "16": "/boot"} if disk.volume is guest.devices.boot_files else {}
        )
        for number in disk.partitions:
            yield f"{device}{number}", device, "", SYSTEM_TYPES[number], SYSTEM_LABELS[number], places.get(number, "")


async def lsblk(guest: GuestMachine, process: Process) -> int:
    """lsblk (-b -n -o SIZE | -rnpo NAME,FSTYPE) DEVICE; for all disks: -dnpo NAME,SERIAL, or -rnpo as below"""
    options, words = read_options(process, "bdnpro:")
    if options == {"-r": "", "-n": "", "-p": "", "-o": "NAME,PKNAME,SERIAL,FSTYPE,LABEL,MOUNTPOINTS"} and not words:
        for row in _list_block_devices(guest):
            process.print(" ".join(row))
        return 0
    if options == {"-r": "", "-n": "", "-p": "", "-o": "NAME,UUID"} and not words:
        for name, disk in sorted(guest.devices.disks.items()):
            process.print(f"/dev/{name} {disk.held.uuid if isinstance(disk.held, DataDisk) else ''}")
        return 0
    if options == {"-d": "", "-n": "", "-p": "", "-o": "NAME,SERIAL"} and not words:
        disks = sorted(guest.devices.disks.items())
        width = max(len(name) for name, _ in disks)
        for name, disk in disks:
            process.print(f"/dev/{name:<{width}} {disk.shown_serial}")
        return 0
    asks_types = options == {"-r": "", "-n": "", "-p": "", "-o": "NAME,FSTYPE"}
    if not (asks_types or options == {"-b": "", "-n": "", "-o": "SIZE"}) or len(words) != 1:
        raise UsageError("only SIZE or NAME,FSTYPE of a device, and NAME,SERIAL or NAME,UUID of all are known here")
    name = guest.devices.at(process.path(words[0]))
    if not name:
        process.print_error(f"lsblk: {words[0]}: not a block device")
        return FAILED
    disk = guest.devices.disks[name]
    if asks_types:
        process.print(f"/dev/{name} {'ext4' if isinstance(disk.held, DataDisk) and disk.held.files else ''}")
        for number in disk.partitions:
            process.print(f"/dev/{name}{number} {SYSTEM_TYPES[number]}")
        return 0
    sizes = [disk.volume.size_bytes, *disk.partitions.values()]
    for size_bytes in sizes:
        process.print(f"{size_bytes:>{len(str(sizes[0]))}}")
    return 0


async def findmnt(guest: GuestMachine, process: Process) -> int:
    """`findmnt -fno SOURCE FOLDER`: 1 where nothing is mounted. `findmnt -rno TARGET,UUID` lists the mounted disks."""
    options, words = read_options(process, "fnro:")
    if options == {"-r": "", "-n": "", "-o": "TARGET,UUID"} and not words:
        disks = [disk.held for disk in guest.devices.disks.values() if isinstance(disk.held, DataDisk)]
        for mounted in guest.files.mounts:
            uuid = next((disk.uuid for disk in disks if disk.files is mounted.files), "")
            target = re.sub(rb"[^!-\[\]-~]", lambda byte: b"\\x%02x" % byte[0][0], os.fsencode(mounted.point))
            process.print(f"{target.decode()} {uuid}")
        return 0
    if options != {"-f": "", "-n": "", "-o": "SOURCE"} or len(words) != 1:
        raise UsageError("only -fno SOURCE FOLDER and -rno TARGET,UUID are known here")
    mount = guest.files.mount_at(process.path(words[0]))
    if mount is None:
        return 1
    process.print(mount.files.mounted[0].device + (f"[{mount.folder}]" if mount.folder else ""))
    return 0


async def df(guest: GuestMachine, process: Process) -> int:
    """`df [-B1] --output=COLUMNS PATH`, with size, used and avail in bytes, and pcent"""
    options, words = read_options(process, "B:", ["output="])
    titles = {"size": "1B-blocks", "used": "Used", "avail": "Avail", "pcent": "Use%"}
    names = options.get("--output", "").split(",")
    if (options.get("-B") != "1" and names != ["pcent"]) or not titles.keys() >= set(names) or len(words) != 1:
        raise UsageError("only -B1 --output=size,used,avail,pcent PATH is known here")
    if not guest.files.exists(process.path(words[0])):
        process.print_error(f"df: {words[0]}: No such file or directory")
        return 1
    usage = guest.files.usage(process.path(words[0]))
    percent = f"{-(-usage.used_bytes * 100 // usage.total_bytes)}%"
    values = {"size": usage.total_bytes, "used": usage.used_bytes, "avail": usage.available_bytes, "pcent": percent}
    widths = [max(4 if name == "pcent" else 5, len(titles[name]), len(str(values[name]))) for name in names]
    process.print(" ".join(titles[name].rjust(width) for name, width in zip(names, widths, strict=True)))
    process.print(" ".join(str(values[name]).rjust(width) for name, width in zip(names, widths, strict=True)))
    return 0
