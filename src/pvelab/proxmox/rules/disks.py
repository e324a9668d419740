"""Creates a VM's disks from its options: new disks, imports, cloud-init drives and existing volumes."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, field
from errno import ENOSPC

from pvelab.proxmox.responses import ApiError, refused
from pvelab.proxmox.rules import drives, storages, volume_names, volumes
from pvelab.proxmox.rules.drives import NEW_DISK, Drive
from pvelab.proxmox.rules.images import format_size, inspect, shown_size
from pvelab.proxmox.rules.volumes import Log, Place
from pvelab.proxmox.state import GIB, Node, Volume, World
from pvelab.shell.contents import Content

CLOUDINIT_BYTES = 4 << 20
PART_S = 5.0
"""The longest time for which a copy continues after an interruption."""
STATE_BYTES = {"efidisk0": {"2m": 128 << 10, "4m": 528 << 10}, "tpmstate0": {"2m": 4 << 20}}
SECTOR_BYTES = 512
IMAGE_ENDING = re.compile(r"\.(raw|qcow2?|qed|vmdk|cloop)$")


@dataclass(slots=True)
class DiskMaker:
    """Creates the disks of one VM, and tracks them so that they can be removed again."""

    world: World
    node: Node
    vmid: int
    log: Log
    made: list[tuple[Place, str]] = field(default_factory=list)
    done: dict[str, str] = field(default_factory=dict)
    """The options, with the created volumes in place of the requested ones."""

    def make(self, wanted: Mapping[str, Drive], present: Mapping[str, str]) -> Iterator[float]:
        """Create each disk, and yield the duration of each copy in seconds.

        Raises ApiError, after which `undo` removes the disks created so far.
        """
        done = self.done
        for option in sorted(wanted):
            drive = dict(wanted[option])
            new = NEW_DISK.fullmatch(drive["file"])
            if drive["file"] in ("none", "cdrom") or drive["file"].startswith("/dev/"):
                if drive["file"].startswith("/dev/"):  # a node has no list of its disks, so attaching one plugs it in
                    self.node.files.provide(drive["file"])
                done[option] = drives.show(self.world, option, drive)
            elif drive["file"].endswith(":cloudinit"):
                done[option] = self._cloudinit(option, drive["file"].partition(":")[0], {**present, **done})
            elif new and "import-from" in drive:
                volume = yield from self.copy(new[1] or "", drive.pop("format", ""), drive.pop("import-from"))
                done[option] = self._with_volume(option, drive, volume)
            elif new:
                done[option] = self._new(option, drive, new[1] or "", float(new[2]))
            else:
                done[option] = self._existing(option, drive)

    def copy(self, storage: str, form: str, source: str) -> Generator[float, None, Volume]:
        """Copy an image to a new disk; yields how many seconds each part of it takes. Raises ApiError."""
        volume = self._import(storage, form, source)
        yield from copy_parts(self.world, volume.used_bytes)
        self.log.extend(transfer_lines(volume.size_bytes))
        return volume

    @property
    def newest(self) -> str:
        """The id of the volume that was made last."""
        place, name = self.made[-1]
        return f"{place.storage.name}:{name}"

    def undo(self) -> None:
        """Remove what was made."""
        for place, name in reversed(self.made):
            volumes.remove(place, name, [])
        self.made.clear()

    def _cloudinit(self, option: str, storage: str, present: Mapping[str, str]) -> str:
        for other, drive in drives.of_config(self.world, present):
            if other != option and drives.is_cloudinit(drive):
                raise refused(f"{option} - cloud-init drive is already attached at '{other}'")
        place = volumes.at(self.world, self.node, storage)
        form = volumes.default_format(place.storage, "qcow2")
        name = volumes.full_name(place, self.vmid, f"vm-{self.vmid}-cloudinit", form)
        self._allocate(place, name, CLOUDINIT_BYTES)
        return self._result(option, {"file": f"{storage}:{name}", "media": "cdrom"})

    def _new(self, option: str, drive: Drive, storage: str, size_gib: float) -> str:
        place = volumes.at(self.world, self.node, storage)
        by_type = STATE_BYTES.get(option, {})
        size_bytes = by_type.get(drive.get("efitype", "2m"), int(size_gib * GIB))
        volume = self._allocate_next(place, drive.pop("format", "") or "raw", size_bytes)
        if option == "efidisk0":
            self.log.extend(transfer_lines(volume.size_bytes))
        return self._with_volume(option, drive, volume)

    def _import(self, name: str, wanted: str, source: str) -> Volume:
        """Copy an image from a file on the node, or from an import volume, which prints more output."""
        storage = storages.find(self.world, name)
        content, path = _image(self.world, self.node, source)
        is_volume, facts = not source.startswith("/"), inspect(content)
        form = volumes.default_format(storage, wanted or (facts.format if is_volume else ""))
        if wanted and form != wanted:
            which = f"the target storage '{name}'" if is_volume else "the target storage"
            self.log.append(f"format '{wanted}' is not supported by {which} - using '{form}' instead")
        if is_volume:
            self.log.append(f"create full clone of drive ({source})")
        origin = f"cannot import from '{source}' - " if is_volume else ""
        try:
            place = volumes.at(self.world, self.node, name)
        except ApiError as error:
            raise refused(f"{origin}{error.reason}") from error
        free_bytes = storages.room(self.world, place.storage, place.node).available_bytes
        fits = content.allocated_bytes <= free_bytes
        volume = self._allocate_next(place, form, facts.size_bytes, content if fits else None)
        if is_volume:
            self.log.append(f"allocated target volume '{volume.volid}'")
        if not fits and storage.type == "lvmthin":  # the page cache takes every write, and qemu-img never flushes it
            volumes.set_used(place, volume, free_bytes)
        elif not fits:
            self.log.extend(transfer_lines(volume.size_bytes))  # it writes behind what it reports
            position = free_bytes - free_bytes % SECTOR_BYTES
            self.log.append(f"qemu-img: error while writing at byte {position}: {os.strerror(ENOSPC)}")
            command = _copy_command(place, volume, path, facts.format if is_volume else "")
            raise refused(f"{origin}copy failed: command '{command}' failed: exit code 1")
        return volume

    def _existing(self, option: str, drive: Drive) -> str:
        storage, name = volume_names.split(drive["file"])
        place = volumes.at(self.world, self.node, storage)
        if not volumes.exists(place, name):
            raise refused(f"volume '{drive['file']}' does not exist")
        volume = volumes.find(place, name) if not drives.is_cdrom(drive) else None
        if volume:
            drive["size"] = format_size(volume.size_bytes)
        elif drives.is_cdrom(drive) and not drives.is_cloudinit(drive):
            drive["size"] = format_size(self.node.files.content(volume_names.path(place.storage, name)).size_bytes)
        return drives.show(self.world, option, drive)

    def _allocate_next(self, place: Place, form: str, size_bytes: int, origin: Content | None = None) -> Volume:
        if form not in volumes.FORMATS.get(place.storage.type, ("raw",)):
            raise refused(volumes.unsupported_format(place, form))
        return self._allocate(place, volumes.next_name(place, self.vmid, form), size_bytes, origin)

    def _allocate(self, place: Place, name: str, size_bytes: int, origin: Content | None = None) -> Volume:
        volume = volumes.allocate(place, self.vmid, name, size_bytes, self.log, origin)
        self.made.append((place, name))
        return volume

    def _with_volume(self, option: str, drive: Drive, volume: Volume) -> str:
        return self._result(option, {**drive, "file": volume.volid, "size": format_size(volume.size_bytes)})

    def _result(self, option: str, drive: Drive) -> str:
        text = drives.show(self.world, option, drive)
        self.log.append(f"{option}: successfully created disk '{text}'")
        return text


def copy_parts(world: World, size_bytes: int) -> Iterator[float]:
    """How many seconds each part of a copy takes."""
    left_s = world.timings.import_s + size_bytes / world.timings.import_bytes_per_s
    while left_s > 0:
        yield min(left_s, PART_S)
        left_s -= PART_S


def _path(world: World, source: str) -> str:
    if source.startswith("/"):
        return posixpath.normpath(source)
    storage, name = volume_names.split(source)
    return volume_names.path(storages.find(world, storage), name)


def _image(world: World, node: Node, source: str) -> tuple[Content, str]:
    """Return the image to import and its location. Raises ApiError."""
    path, is_volume = _path(world, source), not source.startswith("/")
    if is_volume:
        volumes.at(world, node, volume_names.split(source)[0])
    if not node.files.is_file(path):
        raise refused(f"failed to stat '{path}'" if is_volume else f"{path}: non-existent or non-regular file")
    content = node.files.content(path)
    if is_volume and path.endswith(".qcow2") and inspect(content).format != "qcow2":
        raise refused(f"qemu-img: Could not open '{path}': Image is not in qcow2 format")
    return content, path


def transfer_lines(size_bytes: int) -> list[str]:
    """The progress that a copy prints."""
    size = shown_size(size_bytes)
    return [f"transferred 0.0 B of {size} (0.00%)", f"transferred {size} of {size} (100.00%)"]


def _copy_command(place: Place, volume: Volume, path: str, form: str) -> str:
    """The command that copies an image; a file's format is taken from its name."""
    words = ["/usr/bin/qemu-img", "convert", "-p", "-n"]
    if place.storage.type == "zfspool":
        words += ["-t", "none"]
    ending = IMAGE_ENDING.search(path)
    if form or ending:
        words += ["-f", form or (ending[1] if ending else "")]
    target = volume_names.path(place.storage, volume.name)
    return " ".join([*words, "-O", volume.format, path, f"zeroinit:{target}"])
