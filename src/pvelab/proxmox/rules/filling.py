"""Guest writes use space on thin storages, and a full storage pauses its VMs.

Deleting a file frees no space, as if fstrim never ran.
"""

from __future__ import annotations

from collections.abc import Iterator

from pvelab.proxmox.rules import drives, storages, volume_names, volumes
from pvelab.proxmox.rules.volumes import Place
from pvelab.proxmox.state import MIB, Vm, Volume, World

LEAST_COUNTED_BYTES = MIB
"""Smaller files are taken to fit into the blocks that a disk has already."""


def note_written(world: World, vm: Vm, volume: Volume, size_bytes: int) -> None:
    """The guest in a VM has written so many bytes to one of its disks."""
    storage = storages.all_storages(world).get(volume.storage) if size_bytes >= LEAST_COUNTED_BYTES else None
    if storage:
        used_bytes = min(volume.size_bytes, volume.used_bytes + size_bytes)
        volumes.set_used(Place(world, world.nodes[vm.node], storage), volume, used_bytes)
        for other in world.vms.values():
            pause_if_full(world, other)


def pause_if_full(world: World, vm: Vm) -> None:
    """A guest that runs writes all the time, and QEMU pauses it when a write finds no room."""
    if vm.qmp == "running" and any(map(_is_full, _places(world, vm))):
        world.guests.pause(vm)
        vm.qmp = "io-error"


def _places(world: World, vm: Vm) -> Iterator[Place]:
    """The storages of the VM's disks."""
    known = storages.all_storages(world)
    volids = (drives.volume(drive) for _, drive in drives.of_config(world, vm.config) if not drives.is_cdrom(drive))
    for name in {volume_names.split(volid)[0] for volid in volids if volid} & known.keys():
        yield Place(world, world.nodes[vm.node], known[name])


def _is_full(place: Place) -> bool:
    """Return whether a write would fail, which never happens on a preallocated disk."""
    is_thick = storages.is_thick(place.storage)
    return not is_thick and storages.room(place.world, place.storage, place.node).available_bytes == 0
