"""Growing disks, and making a VM a template."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping

from pvelab.proxmox import workers
from pvelab.proxmox.responses import Caller, refused
from pvelab.proxmox.rules import configs, drives, permissions, storages, volume_names, volumes
from pvelab.proxmox.rules.access import only_root
from pvelab.proxmox.rules.images import format_size, parse_size
from pvelab.proxmox.state import Node, Task, Vm, World


async def resize(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """PUT resize: every refusal shows in the task only. Returns the UPID."""
    only_root(caller, params, "skiplock")
    vmid = int(params["vmid"])

    async def work(task: Task) -> workers.Steps:
        vm = configs.find(world, vmid, node)
        configs.check_digest(vm, params.get("digest", ""))
        if params.get("skiplock") != "1":
            configs.check_lock(vm)
        yield world.timings.resize_s
        _grow(world, node, vm, params, task)

    return await workers.begin(world, workers.Job(node, "resize", str(vmid), caller, vmid), work)


def _grow(world: World, node: Node, vm: Vm, params: Mapping[str, str], task: Task) -> None:
    option = params["disk"]
    if option not in vm.config:
        raise refused(f"disk '{option}' does not exist")
    drive = drives.parse(world, option, vm.config[option])
    storage, name = volume_names.split(drive["file"])
    if drives.is_cdrom(drive):
        raise refused("you can't resize a cdrom")
    permissions.require(world, Caller(task.user, task.tokenid), f"/storage/{storage}", "Datastore.AllocateSpace")
    place = volumes.at(world, node, storage)
    volume = volumes.find(place, name)
    if volume is None:
        raise refused(f"Could not determine current size of volume '{drive['file']}'")
    wanted = parse_size(params["size"])
    size_bytes = volume.size_bytes + wanted if params["size"].startswith("+") else wanted
    if size_bytes < volume.size_bytes:
        raise refused("shrinking disks is not supported")
    if size_bytes > volume.size_bytes:
        is_done_by_qemu = vm.is_running and storages.in_folder(place.storage)  # which prints nothing
        volumes.resize(place, volume, size_bytes, [] if is_done_by_qemu else task.log)
        configs.require_writable(world, vm)
        drive["size"] = format_size(size_bytes)
        vm.config[option] = drives.show(world, option, drive)
        configs.save(world, vm)
        world.guests.disks_changed(vm)


async def make_template(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """POST template: its disks become base images. Returns the UPID. Raises ApiError."""
    vm = configs.find(world, params["vmid"], node)
    configs.check_lock(vm)
    if vm.snapshots:
        raise refused("unable to create template, because VM contains snapshots")
    if vm.config.get("template") == "1":
        raise refused("you can't convert a template to a template")
    if vm.is_running:
        raise refused("you can't convert a VM to template if VM is running")

    async def work(_task: Task) -> workers.Steps:
        configs.check_lock(vm)
        yield world.timings.config_s
        configs.require_writable(world, vm)
        for option, drive in drives.of_config(world, vm.config):
            if drives.volume(drive) and not drives.is_cdrom(drive):
                storage, name = volume_names.split(drive["file"])
                folder, file = posixpath.split(name)
                base = posixpath.join(folder, file.replace("vm-", "base-", 1))
                volumes.rename(volumes.at(world, node, storage), name, base).is_base = True
                vm.config[option] = drives.show(world, option, {**drive, "file": f"{storage}:{base}"})
        vm.config["template"] = "1"
        configs.save(world, vm)

    return await workers.begin(world, workers.Job(node, "qmtemplate", str(vm.vmid), caller, vm.vmid), work)
