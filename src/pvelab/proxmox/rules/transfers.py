"""Importing and rescanning disks, and moving them to another VM or storage.

Source: qemu-server 9.2.
"""

from __future__ import annotations

from collections.abc import Mapping

from pvelab.proxmox import workers
from pvelab.proxmox.responses import ROOT_SSH, ApiError, Caller, bad_parameter, refused
from pvelab.proxmox.rules import configs, disks, drives, pending, permissions, updates, volume_names, volumes
from pvelab.proxmox.rules.drives import UNUSED
from pvelab.proxmox.rules.images import format_size
from pvelab.proxmox.rules.volumes import Log, Place
from pvelab.proxmox.state import Node, Task, Vm, Volume, World


async def import_disk(world: World, node: Node, params: Mapping[str, str], log: Log) -> None:
    """`qm disk import`: copy an image of the node to a new disk, an unused one unless told where. Raises ApiError."""
    vm = configs.find(world, params["vmid"], node)
    configs.check_lock(vm)
    await workers.carry_out(world, node, vm.vmid, _import_steps(world, node, vm, params, log))


async def _import_steps(world: World, node: Node, vm: Vm, params: Mapping[str, str], log: Log) -> workers.Steps:
    source, target = params["source"], params.get("target-disk", "")
    if not node.files.is_file(source):
        raise refused(f"{source}: non-existent or non-regular file")
    log.append(f"importing disk '{source}' to VM {vm.vmid} ...")
    maker = disks.DiskMaker(world, node, vm.vmid, log)
    try:
        for delay_s in maker.copy(params["storage"], params.get("format", ""), source):
            yield delay_s
        if target in vm.config:
            raise refused(f"cowardly refusing to overwrite existing entry: {target}")
    except ApiError:
        maker.undo()
        raise
    volid = maker.newest
    option = target or drives.first_unused(vm.config)
    if UNUSED.fullmatch(option):
        vm.config[option] = volid
        configs.save(world, vm)
    else:
        vm.pending[option] = volid
        pending.apply(world, vm, {option}, log, ROOT_SSH)
    log.append(f"{option}: successfully imported disk '{volid}'")


def rescan(world: World, node: Node, vm: Vm, log: Log, *, is_dry: bool) -> None:
    """`qm disk rescan` of one VM: sizes are corrected, and volumes that no option names become unusedN."""
    configs.check_lock(vm)
    config = dict(vm.config)
    held = {one.volid: one for one in volumes.of_vm(world, node, vm.vmid)}
    named = {drive["file"] for _, drive in drives.of_config(world, config, unused=True)}
    for option, drive in drives.of_config(world, config):
        size = format_size(held[drive["file"]].size_bytes) if drive["file"] in held else drive.get("size", "")
        if size != drive.get("size", "") and not drives.is_cdrom(drive):
            text = f"size of disk '{drive['file']}' updated from {drive.get('size', '0')} to {size}"
            log.append(f"VM {vm.vmid} ({option}): {text}")
            config[option] = drives.show(world, option, {**drive, "size": size})
    for volid in sorted(held.keys() - named - set(vm.fleecing_images)):
        option = drives.first_unused(config)
        config[option] = volid
        log.append(f"VM {vm.vmid} add unreferenced volume '{volid}' as '{option}' to config")
    if not is_dry:
        vm.config = config
        configs.save(world, vm)


async def move(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """POST move_disk: to another storage, or to another VM of the node. Returns the UPID. Raises ApiError."""
    if ("storage" in params) == ("target-vmid" in params):
        text = "both 'storage' and 'target-vmid' missing, either needs to be set"
        text = "either set 'storage' or 'target-vmid', but not both" if "storage" in params else text
        raise ApiError(400, "Parameter verification failed.", dict.fromkeys(("storage", "target-vmid"), text))
    return await (_move_to_storage if "storage" in params else _move_to_vm)(world, node, params, caller)


async def _move_to_storage(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """The disk is copied, also while its VM runs; the old one becomes unusedN unless it is to be deleted."""
    vm, option = configs.find(world, params["vmid"], node), params["disk"]
    permissions.require(world, caller, f"/storage/{params['storage']}", "Datastore.AllocateSpace")
    source, volume, target = _check_copy(world, node, vm, params)

    async def work(task: Task) -> workers.Steps:
        old, log = volume.volid, task.log
        log.append(
            f"copying volume '{old}' from current storage '{volume.storage}' to target storage '{params['storage']}'"
        )
        log.append(f"create full clone of drive {option} ({old})")
        for delay_s in disks.copy_parts(world, volume.used_bytes):
            yield delay_s
        form = volumes.default_format(target.storage, params.get("format", volume.format))
        try:
            left = volumes.copy(source, volume, target, volumes.next_name(target, vm.vmid, form), log)
        except ApiError as error:
            raise refused(f"storage migration failed: {error.reason}") from error
        log += [f"allocated target volume '{volume.volid}'", *disks.transfer_lines(volume.size_bytes)]
        drive = {**drives.parse(world, option, vm.config[option]), "file": volume.volid}
        drive.pop("format", None)
        vm.config[option] = drives.show(world, option, drive)
        if params.get("delete") == "1":
            log.append(f"removing source volume '{old}' after successful copy")
            volumes.remove(source, left.name, log)
        else:
            vm.config[unused := drives.first_unused(vm.config)] = old
            log.append(f"adding source volume '{old}' as '{unused}' to config")
        configs.save(world, vm)

    return await workers.begin(world, workers.Job(node, "qmmove", str(vm.vmid), caller, vm.vmid), work)


def _check_copy(world: World, node: Node, vm: Vm, params: Mapping[str, str]) -> tuple[Place, Volume, Place]:
    """Where the disk is, the disk, and where it goes. Raises ApiError."""
    option = params["disk"]
    configs.check_lock(vm)
    configs.check_digest(vm, params.get("digest", ""))
    if option not in vm.config:
        raise refused(f"disk '{option}' does not exist")
    drive = drives.parse(world, option, vm.config[option])
    if drives.is_cdrom(drive) and not drives.is_cloudinit(drive):
        raise refused("you can't move a cdrom")
    source, volume = volumes.located(world, node, drive["file"])
    if volume.storage == params["storage"] and params.get("format", volume.format) == volume.format:
        raise refused("you can't move to the same storage with same format")
    target = volumes.at(world, node, params["storage"])
    if "images" not in target.storage.content:
        raise bad_parameter("storage", f"storage '{target.storage.name}' does not support vm images")
    has_snapshots = pending.is_used_elsewhere(world, vm, option, drive["file"])
    if has_snapshots and params.get("delete") == "1":
        raise refused("you can't move a disk with snapshots and delete the source")
    if has_snapshots or drives.is_cloudinit(drive):
        raise ApiError(501, "moving a cloud-init drive, or a disk with snapshots, is not implemented in the lab")
    return source, volume, target


async def _move_to_vm(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """The disk stays where it is, and gets a new name."""
    vmid, option = int(params["vmid"]), params["disk"]
    target_vmid, target = int(params["target-vmid"]), params.get("target-disk", option)
    permissions.require(world, caller, f"/vms/{target_vmid}", "VM.Config.Disk")
    _check_move(world, node, vmid, option, target_vmid, target)

    async def work(task: Task) -> workers.Steps:
        vm, other, volid = _check_move(world, node, vmid, option, target_vmid, target)
        storage, name = volume_names.split(volid)
        place = volumes.at(world, node, storage)
        task.log.append(f"reassign disk '{option}' from VM '{vmid}' as '{target}' to VM '{target_vmid}'")
        moved = volumes.reassign(place, name, target_vmid)
        drive = {**drives.parse(world, option, vm.config.pop(option)), "file": moved.volid}
        order = drives.boot_devices(vm.config)
        if option in order:
            task.log.append(f"removing disk '{option}' from boot order config")
            vm.config["boot"] = drives.show_boot([device for device in order if device != option])
        task.log.append(f"removing disk '{option}' from VM '{vmid}' config")
        configs.save(world, vm)
        if UNUSED.fullmatch(target):
            other.config[target] = moved.volid
            configs.save(world, other)
        else:
            change = {"vmid": str(target_vmid), target: drives.show(world, target, drive)}
            async for delay_s in updates.steps(world, node, change, caller, task.log):
                yield delay_s
        yield 0.0

    return await workers.begin(world, workers.Job(node, "qmmove", str(vmid), caller, vmid), work)


def _check_move(world: World, node: Node, vmid: int, option: str, target_vmid: int, target: str) -> tuple[Vm, Vm, str]:
    """Both VMs, and the volume. Raises ApiError."""
    vm, other = configs.find(world, vmid, node), configs.find(world, target_vmid, node)
    configs.check_lock(vm)
    configs.check_lock(other)
    if "template" in {**vm.config, **other.config}:
        raise refused("Can't move disks from or to template VMs")
    if option not in vm.config:
        raise refused(f"Disk '{option}' for VM '{vmid}' does not exist")
    if target in other.config:
        raise refused(f"Target disk key '{target}' is already in use for VM '{target_vmid}'")
    drive = drives.parse(world, option, vm.config[option])
    if drives.is_cdrom(drive):
        raise refused("CD drive contents can't be moved to another VM")
    if pending.is_used_elsewhere(world, vm, option, drive["file"]):
        raise refused("Can't move disk used by a snapshot to another VM")
    if vm.is_running and not UNUSED.fullmatch(option):
        raise refused("Cannot move disk to another VM while the source VM is running - detach first")
    return vm, other, drive["file"]
