"""Disks as a guest's kernel shows them, and the content of data disks."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from string import ascii_lowercase
from typing import TYPE_CHECKING

from pvelab.shell.files import FileSystem, Mounted

if TYPE_CHECKING:
    from pvelab.guest.machine import Disk
    from pvelab.proxmox.state import Volume

BUSES = ("scsi", "sata", "ide", "virtio")
"""In the order in which the kernel finds their disks."""
SYSTEM_PARTITIONS = {"1": 0, "14": 4 << 20, "15": 106 << 20, "16": 913 << 20}
"""Those of the cloud image with their sizes; the first has the rest of the disk."""
SYSTEM_TYPES = {"1": "ext4", "14": "", "15": "vfat", "16": "ext4"}
SYSTEM_LABELS = {"1": "cloudimg-rootfs", "14": "", "15": "UEFI", "16": "BOOT"}
_USABLE = 0.923
"""The part of a disk that mkfs.ext4 leaves for files."""
_LOST_AND_FOUND_BYTES = 24 << 10
_KERNEL_MOUNTS = """proc /proc proc rw,nosuid,nodev,noexec,relatime 0 0
udev /dev devtmpfs rw,nosuid,relatime,size=1976480k,nr_inodes=494120,mode=755,inode64 0 0
"""


@dataclass(slots=True, eq=False)
class DataDisk:
    """The content of a data disk: nothing, or one ext4 file system without partitions."""

    files: FileSystem | None = None
    label: str = ""
    uuid: str = ""
    is_unreadable: bool = False
    has_errors: bool = False
    """The file system fails its check until it is repaired. The kernel mounts it nevertheless."""

    def copy(self) -> DataDisk:
        """Return a copy with the same UUID."""
        return DataDisk(self.files.copy() if self.files else None, self.label, self.uuid, has_errors=self.has_errors)

    def format(self, now: Callable[[], float], label: str, size_bytes: int) -> None:
        """Make a new, empty file system."""
        self.files, self.label, self.uuid = FileSystem(now), label, str(uuid.uuid4())
        self.has_errors = False
        self.files.mounted = [Mounted("", "ext4", "/", 0, _LOST_AND_FOUND_BYTES)]
        self.files.make_folder("/lost+found", mode=0o700)
        self.grow(size_bytes)

    def grow(self, size_bytes: int) -> None:
        """Make the file system as large as its disk."""
        if self.files:
            held = self.files.mounted[0]
            held.total_bytes = max(held.total_bytes, int(size_bytes * _USABLE))


@dataclass(frozen=True, slots=True)
class Plugged:
    """A disk in a slot of the VM, such as scsi1.

    `has_device_id`: Proxmox VE 9 gives its SCSI disks one, after which udev names them, whatever their serial.
    """

    slot: str
    serial: str
    volume: Volume
    held: Disk | DataDisk
    has_device_id: bool = True

    @property
    def bus(self) -> str:
        """scsi, sata, ide or virtio."""
        return self.slot.rstrip("0123456789")

    @property
    def number(self) -> int:
        """The number of the slot."""
        return int(self.slot.removeprefix(self.bus))

    @property
    def partitions(self) -> dict[str, int]:
        """The partition sizes by number. An OS disk has partitions."""
        if isinstance(self.held, DataDisk):
            return {}
        return {**SYSTEM_PARTITIONS, "1": self.volume.size_bytes - sum(SYSTEM_PARTITIONS.values())}

    @property
    def links(self) -> list[str]:
        """The names that udev creates in /dev/disk/by-id."""
        if self.bus == "virtio":
            return [f"virtio-{self.serial[:20]}"] if self.serial else []
        if self.bus == "scsi":
            name = "" if self.has_device_id else self.serial
            return [f"scsi-0QEMU_QEMU_HARDDISK_{name or f'drive-{self.slot}'}"]
        return [f"ata-QEMU_HARDDISK_{self.shown_serial}"]

    @property
    def shown_serial(self) -> str:
        """The serial that the guest sees. QEMU generates one if none is configured."""
        made_up = {
            "virtio": "",
            "scsi": f"drive-{self.slot}",
            "sata": f"QM{2 * self.number + 5:05}",
            "ide": f"QM{self.number + 1:05}",
        }
        return self.serial or made_up[self.bus]


@dataclass(slots=True, eq=False)
class Devices:
    """The disks during one boot, with their stable names and their entries in /dev and /proc."""

    root: FileSystem
    disks: dict[str, Plugged] = field(default_factory=dict)
    on_write: Callable[[Volume, int], None] = lambda _volume, _size_bytes: None
    """Called with the number of bytes that the guest has added to a disk."""
    boot_files: Volume | None = None
    """The disk that /boot is mounted from. Only lsblk shows it."""
    _shown: FileSystem = field(init=False)

    def __post_init__(self) -> None:
        self._shown = FileSystem(lambda: 0.0)
        self.root.on_write = self._note_written
        self.root.unmount_all()
        for folder in ("/dev", "/proc"):
            self.root.mount(folder, self._shown, folder)
        self.show()

    def plug(self, disks: Sequence[Plugged]) -> None:
        """Set the attached disks. Those that were already attached keep their names."""
        self.disks = {name: one for name, one in self.disks.items() if one in disks}
        for disk in sorted(disks, key=lambda one: (BUSES.index(one.bus), one.number)):
            if disk not in self.disks.values():
                self.disks[next(name for name in _names(disk.bus) if name not in self.disks)] = disk
        self.show()

    def at(self, path: str) -> str:
        """Return the name of the disk at a device path, or an empty string."""
        name = self.root.resolved(path).removeprefix("/dev/") if self.root.exists(path) else ""
        return name if name in self.disks else ""

    def system_at(self, path: str) -> Disk | None:
        """Return the OS whose root partition is at a device path."""
        name = self.root.resolved(path).removeprefix("/dev/") if self.root.exists(path) else ""
        held = self.disks[name[:-1]].held if name.endswith("1") and name[:-1] in self.disks else None
        return None if isinstance(held, DataDisk) else held

    def name_root(self, held: Disk | DataDisk) -> None:
        """Mark this disk as the OS disk."""
        name = next((name for name, disk in self.disks.items() if disk.held is held), "sda")
        self.root.mounted[0].device = f"/dev/{name}1"
        self.show()

    def show(self) -> None:
        """Regenerate /dev and /proc/mounts."""
        shown = self._shown
        for folder in ("/dev", "/proc"):
            if shown.exists(folder):
                shown.remove_folder(folder, tree=True)
        for folder in ("/dev/disk/by-id", "/dev/disk/by-uuid"):
            shown.make_folder(folder, parents=True)
        for name, disk in self.disks.items():
            if isinstance(disk.held, DataDisk) and disk.held.uuid:
                link = f"/dev/disk/by-uuid/{disk.held.uuid}"
                if shown.exists(link):
                    shown.remove(link)
                shown.make_link(link, f"../../{name}")
            for part in ["", *disk.partitions]:
                shown.provide(f"/dev/{name}{part}", mode=0o660)
                for link in disk.links:
                    shown.make_link(f"/dev/disk/by-id/{link}{part and f'-part{part}'}", f"../../{name}{part}")
        self.show_mounts()

    def show_mounts(self) -> None:
        """Regenerate /proc/mounts."""
        text = _KERNEL_MOUNTS + "".join(self._lines())
        self._shown.provide("/proc/mounts", text.encode(), mode=0o444)

    def _note_written(self, files: FileSystem, size_bytes: int) -> None:
        for disk in self.disks.values():
            if disk.held.files is files:
                self.on_write(disk.volume, size_bytes)

    def _lines(self) -> Iterator[str]:
        root = self.root.mounted[0]
        yield f"{root.device} / {root.kind} rw,relatime,discard,errors=remount-ro,commit=30 0 0\n"
        for mount in self.root.mounts:
            if mount.files is not self._shown:
                held = mount.files.mounted[0]
                point = "".join(f"\\{ord(one):03o}" if one in " \t\n\\" else one for one in mount.point)
                yield f"{held.device} {point} {held.kind} rw,relatime 0 0\n"


def _names(bus: str) -> Iterator[str]:
    prefix = "vd" if bus == "virtio" else "sd"
    yield from (prefix + first + last for first in ("", *ascii_lowercase) for last in ascii_lowercase)
