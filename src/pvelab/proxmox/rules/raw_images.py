"""A raw disk image that a node's programs open by its path. It is a file, or the device of a volume."""

from __future__ import annotations

from dataclasses import dataclass

from pvelab.proxmox.rules import storages, volume_names, volumes
from pvelab.proxmox.rules.volumes import Place
from pvelab.proxmox.state import Node, Volume, World
from pvelab.shell.contents import Hole
from pvelab.shell.files import Entry


class ImageFile(Hole):
    """The content of a sparse file with a guest's disk. `contents` is as in `GuestSide.read_disk`."""

    __slots__ = ("contents",)

    def __init__(self, size_bytes: int, allocated_bytes: int, contents: object) -> None:
        super().__init__(size_bytes, allocated_bytes)
        self.contents = contents


@dataclass(frozen=True, slots=True)
class FileImage:
    """An open file. Its writer does not notice if it is removed."""

    node: Node
    path: str
    entry: Entry
    size_bytes: int
    volid = ""

    @property
    def contents(self) -> object:
        return self.entry.content.contents if isinstance(self.entry.content, ImageFile) else None

    @property
    def free_bytes(self) -> int:
        return self.node.files.usage(self.path).available_bytes

    def write(self, used_bytes: int, contents: object) -> None:
        self.node.files.keep(self.entry, ImageFile(self.size_bytes, used_bytes, contents))


@dataclass(frozen=True, slots=True)
class DeviceImage:
    """An open volume of a block storage."""

    place: Place
    volume: Volume

    @property
    def size_bytes(self) -> int:
        return self.volume.size_bytes

    @property
    def volid(self) -> str:
        return self.volume.volid

    @property
    def contents(self) -> object:
        return self.place.world.guests.read_disk(self.volume)

    @property
    def free_bytes(self) -> int:
        if storages.is_thick(self.place.storage):
            return self.size_bytes
        return storages.room(self.place.world, self.place.storage, self.place.node).available_bytes

    def write(self, used_bytes: int, contents: object) -> None:
        volumes.set_used(self.place, self.volume, used_bytes)
        self.place.world.guests.write_disk(self.volume, contents)


Image = FileImage | DeviceImage


def find(world: World, node: Node, path: str) -> Image | None:
    """Return the image at an absolute path, or None if there is none or its storage is gone."""
    if node.files.is_file(path) and not storages.is_path_gone(world, node, path):
        return FileImage(node, path, node.files.entry(path), node.files.content(path).size_bytes)
    for storage in storages.all_storages(world).values():
        if storages.in_folder(storage) or not storages.is_active(world, storage, node):
            continue
        place = Place(world, node, storage)
        for name, volume in place.volumes.items():
            if volume_names.path(storage, name) == path:
                return DeviceImage(place, volume)
    return None
