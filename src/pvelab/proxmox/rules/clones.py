"""Full and linked clones of a VM. Snapshots cannot be cloned, and a clone stays on the node of its source."""

from __future__ import annotations

from collections.abc import Mapping

from pvelab.proxmox import workers
from pvelab.proxmox.responses import ApiError, Caller, refused
from pvelab.proxmox.rules import backups, configs, disks, drives, volumes
from pvelab.proxmox.rules.images import format_size
from pvelab.proxmox.state import Node, Task, Vm, Volume, World

NOT_COPIED = ("template", "parent", "lock")


async def clone(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """POST clone. The copy keeps notes and tags, but has a new UUID and MACs. Returns the UPID. Raises ApiError."""
    source = configs.find(world, params["vmid"], node)
    vmid = int(params["newid"])
    is_full = params.get("full", "0" if source.config.get("template") == "1" else "1") == "1"
    _check(world, node, source, params, is_full=is_full)
    config = {key: text for key, text in source.config.items() if not (key in NOT_COPIED or drives.UNUSED.match(key))}
    config["name"] = params.get("name", f"Copy-of-VM-{source.name}")
    if "description" in params:
        config["description"] = params["description"]
    vm = world.vms[vmid] = Vm(vmid, node.hostname, {"lock": "clone"}, world.clock.now())
    configs.save(world, vm)

    async def work(task: Task) -> workers.Steps:
        maker = disks.DiskMaker(world, node, vmid, task.log)
        made = {}
        yield world.timings.create_s
        try:
            for option, drive in list(drives.of_config(world, config)):
                if drives.volume(drive) and (drives.is_cloudinit(drive) or not drives.is_cdrom(drive)):
                    volume = _clone_disk(maker, drive, params.get("storage", ""), is_full=is_full)
                    made[option] = volume.volid
                    config[option] = drives.show(world, option, {**drive, "size": format_size(volume.size_bytes)})
        except ApiError as error:
            maker.undo()
            configs.remove(world, vm)
            raise refused(f"clone failed: {error.reason}") from error
        vm.config = backups.copy_config(world, config, made, is_unique=True)
        configs.save(world, vm)

    return await workers.begin(world, workers.Job(node, "qmclone", str(source.vmid), caller, source.vmid), work)


def _check(world: World, node: Node, source: Vm, params: Mapping[str, str], *, is_full: bool) -> None:
    configs.require_quorum(world, node)
    configs.check_lock(source)
    if unsupported := sorted(params.keys() & {"format", "pool", "snapname", "target"}):
        raise refused(f"pvelab does not emulate cloning with {', '.join(unsupported)}")
    if int(params["newid"]) in world.vms:
        raise refused(f"unable to create VM {params['newid']}: config file already exists")
    if not is_full and "storage" in params:
        raise refused("parameter 'storage' not allowed for linked clones")
    if not is_full and source.config.get("template") != "1":
        for option, drive in drives.of_config(world, source.config):
            if not drives.is_cdrom(drive):
                raise refused(f"Linked clone feature is not supported for '{drive['file']}' ({option})")


def _clone_disk(maker: disks.DiskMaker, drive: drives.Drive, storage: str, *, is_full: bool) -> Volume:
    """Return the new volume. Except on LVM-thin, the ID of a linked clone starts with the name of its base."""
    world = maker.world
    place, source = volumes.located(world, maker.node, drive["file"])
    place = volumes.at(world, maker.node, storage) if storage else place
    form = volumes.default_format(place.storage, source.format if is_full else "qcow2")
    name = volumes.next_name(place, maker.vmid, form)
    if drives.is_cloudinit(drive):
        name = volumes.full_name(place, maker.vmid, f"vm-{maker.vmid}-cloudinit", form)
    elif not is_full and place.storage.type != "lvmthin":
        name = f"{source.name}/{name}"
    volume = volumes.allocate(place, maker.vmid, name, source.size_bytes, maker.log, source.origin)
    maker.made.append((place, name))
    world.guests.write_disk(volume, world.guests.read_disk(source))
    return volume
