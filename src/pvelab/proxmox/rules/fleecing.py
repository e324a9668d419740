"""The temporary disks that take a guest's old blocks during a backup.

After allocate_fleecing_images in VZDump/QemuServer.pm, and cleanup_fleecing_images in QemuConfig.pm of qemu-server.
"""

from __future__ import annotations

from collections.abc import Iterable

from pvelab.proxmox.responses import ApiError, WarningLine
from pvelab.proxmox.rules import volume_names, volumes
from pvelab.proxmox.rules.volumes import Log
from pvelab.proxmox.state import Node, Vm, World

RELEASE_WITHOUT_RECORD = "8.2"
"""Before qemu-server 8.3.11, only the backup that has made a fleecing image knows of it."""


def attach(world: World, node: Node, vm: Vm, storage: str, sizes_bytes: Iterable[int], log: Log) -> None:
    """Give QEMU an image for each disk. Raises ApiError, after which `remove` frees those that were made."""
    place = volumes.at(world, node, storage)
    form = volumes.default_format(place.storage, "qcow2")
    for number, size_bytes in enumerate(sizes_bytes):
        name = volumes.full_name(place, vm.vmid, f"vm-{vm.vmid}-fleece-{number}", form)
        volid = volumes.allocate(place, vm.vmid, name, size_bytes, log).volid
        vm.fleecing_images.append(volid)
        vm.open_fleecing_images.add(volid)


def remove_left(world: World, node: Node, vm: Vm, log: Log) -> None:
    """Remove the images that a killed backup has left, if the release has recorded them."""
    if world.profile.release == RELEASE_WITHOUT_RECORD:
        vm.fleecing_images.clear()
    remove(world, node, vm, log)


def remove(world: World, node: Node, vm: Vm, log: Log) -> None:
    """Detach and remove the VM's images. One that cannot be removed stays on record."""
    for volid in list(vm.fleecing_images):
        vm.open_fleecing_images.discard(volid)
        storage, name = volume_names.split(volid)
        log.append(f"INFO: removing (old) fleecing image '{volid}'")
        try:
            volumes.remove(volumes.at(world, node, storage), name, [])
        except ApiError as error:
            log.append(WarningLine(f"WARN: error removing fleecing image '{volid}' - {error.reason}"))
        else:
            vm.fleecing_images.remove(volid)
