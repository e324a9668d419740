"""Snapshots of VMs: taken, deleted, rolled back to. After AbstractConfig.pm of pve-guest-common."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pvelab.proxmox import workers
from pvelab.proxmox.responses import Caller, refused
from pvelab.proxmox.rules import configs, drives, pending, power, storages, volumes
from pvelab.proxmox.rules.drives import Drive
from pvelab.proxmox.rules.images import parse_size
from pvelab.proxmox.state import Node, Task, Vm, Volume, World

NOT_KEPT = frozenset({"description", "lock", "snaptime"})
"""What a snapshot does not keep of a configuration, beside unused disks."""


async def take(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """POST snapshot: of every disk, whatever storage it is on. Returns the UPID. Raises ApiError."""
    name, vm = params["snapname"], configs.find(world, params["vmid"], node)

    async def work(task: Task) -> workers.Steps:
        configs.check_lock(vm)
        if name in vm.snapshots:
            raise refused(f"snapshot name '{name}' already used")
        yield world.timings.config_s
        for option, _, volume in _disks(world, node, vm.config):
            task.log.append(f"snapshotting 'drive-{option}' ({volume.volid})")
            _require_room(world, node, volume, name, task)
            world.guests.save_disk(volume, name)
        vm.snapshots[name] = {**_kept(vm.config), "snaptime": str(int(world.clock.now()))}
        vm.config["parent"] = name
        configs.save(world, vm)

    return await workers.begin(world, workers.Job(node, "qmsnapshot", str(vm.vmid), caller, vm.vmid), work)


async def delete(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """DELETE snapshot: a disk that only the snapshot had becomes unusedN. Returns the UPID. Raises ApiError."""
    name, vm = params["snapname"], configs.find(world, params["vmid"], node)

    async def work(task: Task) -> workers.Steps:
        kept = _find_restorable(vm, name)
        configs.check_lock(vm)
        yield world.timings.config_s
        del vm.snapshots[name]
        for config in (vm.config, *vm.snapshots.values()):
            if config.get("parent") == name:
                del config["parent"]
                config |= {"parent": kept["parent"]} if "parent" in kept else {}
        for _, drive, _ in _disks(world, node, kept):
            pending.keep_unused(world, vm, drive, task.log)
        configs.save(world, vm)

    return await workers.begin(world, workers.Job(node, "qmdelsnapshot", str(vm.vmid), caller, vm.vmid), work)


async def roll_back(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """POST rollback: the VM is stopped, and is as it was; newer disks become unusedN. Returns the UPID.

    Its notes and its unused disks stay as they are now. Raises ApiError.
    """
    name, vm = params["snapname"], configs.find(world, params["vmid"], node)

    async def work(task: Task) -> workers.Steps:
        kept = _find_restorable(vm, name)
        configs.check_lock(vm)
        _require_newest_on_zfs(world, node, vm, name)
        if vm.is_running:
            yield world.timings.stop_s
            power.switch_off(world, vm)
        yield world.timings.config_s
        for _, drive, volume in _disks(world, node, kept):
            place = volumes.at(world, node, volume.storage)
            volumes.resize(place, volume, parse_size(drive["size"]), [])
            world.guests.restore_disk(volume, name)
        for _, drive, _ in _disks(world, node, vm.config):
            pending.keep_unused(world, vm, drive, task.log)
        notes = {option: value for option, value in vm.config.items() if option == "description"}
        vm.config = {**configs.unused(vm), **notes, **_kept(kept), "parent": name, "vmgenid": configs.new_uuid(world)}
        vm.pending.clear()
        vm.unplug.clear()
        configs.save(world, vm)
        if params.get("start") == "1":
            power.switch_on(world, node, vm, task.log)

    return await workers.begin(world, workers.Job(node, "qmrollback", str(vm.vmid), caller, vm.vmid), work)


def _require_room(world: World, node: Node, volume: Volume, name: str, task: Task) -> None:
    """Refuse a snapshot of a thick ZFS volume unless the pool can hold the written data a second time."""
    storage = storages.find(world, volume.storage)
    if storages.is_thick(storage) and volume.used_bytes > storages.room(world, storage, node).available_bytes:
        task.log.append("snapshot create failed: starting cleanup")
        dataset = storages.dataset(storage, volume.name)
        raise refused(f"zfs error: cannot create snapshot '{dataset}@{name}': out of space ")


def _require_newest_on_zfs(world: World, node: Node, vm: Vm, name: str) -> None:
    """Refuse a rollback if one of the snapshot's ZFS volumes has a later snapshot."""
    names = list(vm.snapshots)
    later = names[names.index(name) + 1 :]
    in_later = {volume.volid for other in later for _, _, volume in _disks(world, node, vm.snapshots[other])}
    for _, _, volume in _disks(world, node, vm.snapshots[name]):
        if volume.volid in in_later and storages.find(world, volume.storage).type == "zfspool":
            raise refused(f"can't rollback, '{name}' is not most recent snapshot on '{volume.volid}'")


def _find_restorable(vm: Vm, name: str) -> dict[str, str]:
    if vm.config.get("template") == "1":
        raise refused("you can't rollback if vm is a template")
    return find(vm, name)


def find(vm: Vm, name: str) -> dict[str, str]:
    """Return the config that a snapshot has kept. Raises ApiError."""
    if name not in vm.snapshots:
        raise refused(f"snapshot '{name}' does not exist")
    return vm.snapshots[name]


def _kept(config: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in config.items() if name not in NOT_KEPT and not drives.UNUSED.fullmatch(name)}


def _disks(world: World, node: Node, config: Mapping[str, str]) -> Iterator[tuple[str, Drive, Volume]]:
    """The drives with a disk of Proxmox', each with its option and that disk. Raises ApiError."""
    for option, drive in drives.of_config(world, config):
        if drives.volume(drive) and not drives.is_cdrom(drive):
            yield option, drive, volumes.located(world, node, drive["file"])[1]
