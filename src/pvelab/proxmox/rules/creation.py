"""Creating and destroying VMs."""

from __future__ import annotations

from collections.abc import Mapping

from pvelab.proxmox import workers
from pvelab.proxmox.responses import ApiError, Caller, forbidden, refused
from pvelab.proxmox.rules import (
    backups,
    configs,
    disks,
    drives,
    fleecing,
    permissions,
    power,
    replication,
    volume_names,
    volumes,
)
from pvelab.proxmox.rules.access import ConfigAccess, only_root
from pvelab.proxmox.rules.volumes import Log
from pvelab.proxmox.state import Node, Task, Vm, World
from pvelab.shell.contents import Content


async def create(
    world: World, node: Node, params: Mapping[str, str], caller: Caller, piped: Content | None = None
) -> str:
    """POST: check, reserve the VMID and start the task. Returns its UPID. Raises ApiError.

    `piped` is the archive that `qmrestore -` has read.
    """
    vmid, pool = int(params["vmid"]), params.get("pool", "")
    if pool and pool not in world.pools:
        raise forbidden(f"pool '{pool}' does not exist")
    access = ConfigAccess(world, caller, vmid, pool)
    access.check_creation(params)
    options = configs.options_of(params, configs.NOT_CONFIG)
    if params.get("archive") == backups.STANDARD_INPUT and piped is None:
        raise refused("pipe requires cli environment")
    if "archive" in params and piped is None:
        access.check_archive(params["archive"], options)
    wanted = access.check_drives(options)
    access.check_options(options)
    access.check_devices(options)
    access.check_bridges(options)
    plain = configs.normalised(world, {name: value for name, value in options.items() if name not in wanted})
    configs.require_quorum(world, node)
    if "archive" in params:
        return await backups.restore(world, node, params, caller, plain, piped)
    if vmid in world.vms:
        there = f"VM {vmid} already exists on node '{world.vms[vmid].node}'"
        raise refused(f"unable to create VM {vmid} - {there}")
    vm = world.vms[vmid] = Vm(vmid, node.hostname, {"lock": "create"}, world.clock.now())
    configs.save(world, vm)
    if pool:
        world.pools[pool].vmids.add(vmid)

    async def work(task: Task) -> workers.Steps:
        maker = disks.DiskMaker(world, node, vmid, task.log)
        try:
            yield world.timings.create_s
            for delay_s in maker.make(wanted, {}):
                yield delay_s
        except ApiError as error:
            maker.undo()
            configs.remove(world, vm)
            raise refused(f"unable to create VM {vmid} - {error.reason}") from error
        vm.config = _complete(world, {**plain, **maker.done})
        configs.save(world, vm)
        if params.get("start") == "1":
            task.log.append("Execute autostart")
            _autostart(world, node, vm)

    return await workers.begin(world, workers.Job(node, "qmcreate", str(vmid), caller, vmid), work)


def _complete(world: World, options: Mapping[str, str]) -> dict[str, str]:
    """A new VM's configuration with what Proxmox adds of its own."""
    config = dict(options)
    config.setdefault("boot", drives.default_boot(world, config))
    if "uuid=" not in config.get("smbios1", ""):
        config["smbios1"] = ",".join(filter(None, [f"uuid={configs.new_uuid(world)}", config.get("smbios1", "")]))
    if config.get("vmgenid", "1") == "1":
        config["vmgenid"] = configs.new_uuid(world)
    config["meta"] = f"creation-qemu={world.profile.qemu},ctime={int(world.clock.now())}"
    return config


def _autostart(world: World, node: Node, vm: Vm) -> None:
    try:
        power.switch_on(world, node, vm, [])
    except ApiError:
        return


async def destroy(world: World, node: Node, params: Mapping[str, str], caller: Caller) -> str:
    """DELETE: refused at once if the VM runs or is protected; a lock shows in the task. Returns the UPID."""
    only_root(caller, params, "skiplock")
    vm = configs.find(world, params["vmid"], node)
    _check_removable(world, vm, params)

    async def work(task: Task) -> workers.Steps:
        _check_removable(world, configs.find(world, vm.vmid, node), params)
        if params.get("skiplock") != "1" and vm.config.get("lock") != "suspended":
            configs.check_lock(vm)
        _check_no_linked_clones(world, vm)
        yield world.timings.destroy_s
        fleecing.remove_left(world, node, vm, task.log)
        for volid in _own_volumes(world, vm):
            _free(world, node, volid, task.log)
        if params.get("destroy-unreferenced-disks") == "1":
            for listed in volumes.of_vm(world, node, vm.vmid):
                _free(world, node, listed.volid, task.log)
        configs.require_writable(world, vm)
        permissions.forget(world, f"/vms/{vm.vmid}")
        if params.get("purge") == "1":
            task.log.append(f"purging VM {vm.vmid} from related configurations..")
            world.ha.pop(f"vm:{vm.vmid}", None)
            for job in replication.jobs_of(world, vm.vmid):
                del world.replications[job]
        configs.remove(world, vm)
        world.guests.remove(vm)

    return await workers.begin(world, workers.Job(node, "qmdestroy", str(vm.vmid), caller, vm.vmid), work)


def _check_removable(world: World, vm: Vm, params: Mapping[str, str]) -> None:
    if vm.config.get("protection") == "1":
        raise refused(f"can't remove VM {vm.vmid} - protection mode enabled")
    if f"vm:{vm.vmid}" in world.ha and params.get("purge") != "1":
        raise refused(f"unable to remove VM {vm.vmid} - used in HA resources and purge parameter not set.")
    if (jobs := replication.jobs_of(world, vm.vmid)) and params.get("purge") != "1":
        raise refused(f"There is a replication job '{jobs[0]}' for guest '{vm.vmid}' - Please remove that first.")
    if vm.is_running:
        raise refused(f"VM {vm.vmid} is running - destroy failed")


def _check_no_linked_clones(world: World, vm: Vm) -> None:
    for base in _own_volumes(world, vm) if vm.config.get("template") == "1" else ():
        if any(value.startswith(f"{base}/") for other in world.vms.values() for value in other.config.values()):
            raise refused(f"base volume '{base}' is still in use by linked cloned")


def _own_volumes(world: World, vm: Vm) -> list[str]:
    """The VM's own disks that its configuration names, each once."""
    found: dict[str, None] = {}
    for config in (vm.config, vm.pending, *vm.snapshots.values()):
        for _, drive in drives.of_config(world, config, unused=True):
            volid = drives.volume(drive)
            is_image = not drives.is_cdrom(drive) or drives.is_cloudinit(drive)
            if volid and is_image and volumes.owner(world, volid) == vm.vmid:
                found[volid] = None
    return list(found)


def _free(world: World, node: Node, volid: str, log: Log) -> None:
    storage, name = volume_names.split(volid)
    try:
        volumes.remove(volumes.at(world, node, storage), name, log)
    except ApiError as error:
        log.append(f"Could not remove disk '{volid}', check manually: {error.reason}")
