"""Creating and removing replication jobs. Source: ReplicationConfig.pm of pve-manager.

The jobs are stored but never run, so no disk appears on the target.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pvelab.proxmox.responses import refused
from pvelab.proxmox.rules import configs, drives, storages
from pvelab.proxmox.rules.drives import Drive
from pvelab.proxmox.state import Storage, World

SCHEDULER_S = 60.0
"""Until the scheduler looks at the jobs again."""


def add(world: World, params: Mapping[str, str]) -> None:
    """Make a job. Raises ApiError."""
    name, target = params["id"], params["target"]
    guest = name.partition("-")[0]
    vm = world.vms.get(int(guest)) if guest.isdecimal() else None
    if vm is None:
        raise refused(f"Guest '{guest}' does not exist.")
    if target not in world.nodes:
        raise refused(f"Target '{target}' does not exist.")
    if target == vm.node:
        raise refused("Source and target must not be identical")
    wanted = _local_storages(world, (drive for _, drive in drives.of_config(world, vm.config)))
    if not any(map(_can_replicate, wanted)):
        raise refused("No replicatable volumes found")
    configs.require_lock(world, "replication.cfg")
    if name in world.replications:
        raise refused(f"replication job '{name}' already exists")
    world.replications[name] = {"guest": guest, **{key: value for key, value in params.items() if key != "id"}}


def remove(world: World, params: Mapping[str, str]) -> None:
    """Mark a job for the scheduler to remove; with `force` it is gone at once. Raises ApiError."""
    name = params["id"]
    configs.require_lock(world, "replication.cfg")
    if name not in world.replications:
        raise refused(f"no such job '{name}'")

    def forget() -> None:
        world.replications.pop(name, None)

    if params.get("force") == "1":
        forget()
    else:
        world.replications[name]["remove_job"] = "local" if params.get("keep") == "1" else "full"
        world.clock.after(SCHEDULER_S, forget)


def jobs_of(world: World, vmid: int) -> list[str]:
    """The names of a VM's jobs."""
    return [name for name, job in world.replications.items() if job["guest"] == str(vmid)]


def check_new_disks(world: World, vmid: int, wanted: Iterable[Drive]) -> None:
    """Refuse disks that could not be replicated with the others of a VM. Raises ApiError."""
    if jobs_of(world, vmid) and not all(map(_can_replicate, _local_storages(world, wanted))):
        raise refused("cannot add non-replicatable volume to a replicated VM")


def _local_storages(world: World, of_vm: Iterable[Drive]) -> list[Storage]:
    """Those of the disks that replication has to copy."""
    disks = (one for one in of_vm if drives.volume(one) and not drives.is_cdrom(one) and one.get("replicate") != "0")
    found = (storages.find(world, disk["file"].partition(":")[0]) for disk in disks)
    return [storage for storage in found if not storage.is_shared]


def _can_replicate(storage: Storage) -> bool:
    return storage.type == "zfspool"
