"""Creating, running and removing replication jobs. Source: ReplicationConfig.pm, Replication.pm and pvesr.pm.

A run takes no time. A schedule other than `*/MINUTES` counts as daily.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pvelab.proxmox.responses import ApiError, refused
from pvelab.proxmox.rules import configs, drives, storages, volume_names, volumes
from pvelab.proxmox.rules.drives import Drive
from pvelab.proxmox.state import Node, ReplicationState, Storage, Vm, World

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
    options = {key: value for key, value in params.items() if key != "id"}
    world.replications[name] = {"guest": guest, "source": vm.node, **options}
    state = state_of(world, name)
    minutes = params.get("schedule", "*/15").partition("*/")[2]

    def run_on_schedule() -> None:
        if world.replication_states.get(name) is state:
            run(world, name)
            world.clock.after(60 * int(minutes) if minutes.isdecimal() else 86_400, run_on_schedule)

    world.clock.after(SCHEDULER_S, run_on_schedule)


def state_of(world: World, name: str) -> ReplicationState:
    return world.replication_states.setdefault(name, ReplicationState())


def schedule_now(world: World, params: Mapping[str, str]) -> None:
    """Let the scheduler run a job the next time that it looks. Raises ApiError."""
    if params["id"] not in world.replications:
        raise refused(f"no such replication job '{params['id']}'")
    world.clock.after(SCHEDULER_S, lambda: run(world, params["id"]))


def run(world: World, name: str) -> None:
    """Run a job once, and record the result in its state."""
    job = world.replications.get(name)
    vm = world.vms.get(int(job["guest"])) if job else None
    if not (job and vm and world.nodes[vm.node].is_up) or "remove_job" in job:
        return
    if vm.node == job["target"]:  # the replica has taken over, so the job changes direction
        job["target"] = job["source"]
    job["source"] = vm.node
    state = state_of(world, name)
    now = int(world.clock.now())
    try:
        _synchronize(world, vm, world.nodes[job["target"]], state)
    except ApiError as error:
        state.status |= {"last_try": now, "fail_count": int(state.status["fail_count"]) + 1, "error": str(error)}
    else:
        state.status = {"last_sync": now, "last_try": now, "fail_count": 0}


def _synchronize(world: World, vm: Vm, target: Node, state: ReplicationState) -> None:
    """Delete the copies of disks that the VM no longer has, and update the others. Raises ApiError."""
    if not target.is_up:
        raise refused(f"command '/usr/bin/ssh ... {target.hostname} pvesr prepare-local-job' failed: exit code 255")
    disks = _copied_disks(drive for _, drive in drives.of_config(world, vm.config, unused=True))
    located = [volumes.located(world, world.nodes[vm.node], disk["file"]) for disk in disks]
    wanted = {volume.volid: volume for place, volume in located if _can_replicate(place.storage)}
    _delete_copies(world, target, state, state.originals.keys() - wanted.keys())
    for volid, original in wanted.items():
        place = volumes.at(world, target, original.storage)
        copy = volumes.find(place, original.name)
        if copy and state.originals.get(volid) is not original:
            raise refused(f"No common base snapshot on volume(s) {volid}")
        copy = copy or volumes.allocate(place, vm.vmid, original.name, original.size_bytes, [], original.origin)
        copy.size_bytes = original.size_bytes
        world.guests.write_disk(copy, world.guests.read_disk(original))
        state.originals[volid] = original


def _delete_copies(world: World, target: Node, state: ReplicationState, volids: Iterable[str]) -> None:
    for volid in volids:
        storage, name = volume_names.split(volid)
        volumes.remove(volumes.at(world, target, storage), name, [])
        del state.originals[volid]


def remove(world: World, params: Mapping[str, str]) -> None:
    """Mark a job for the scheduler to remove; with `force` it is gone at once. Raises ApiError."""
    name = params["id"]
    configs.require_lock(world, "replication.cfg")
    if name not in world.replications:
        raise refused(f"no such job '{name}'")

    def forget() -> None:
        job = world.replications.pop(name, {})
        state = world.replication_states.pop(name, ReplicationState())
        if job.get("remove_job") == "full":
            _delete_copies(world, world.nodes[job["target"]], state, list(state.originals))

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
    found = (storages.find(world, disk["file"].partition(":")[0]) for disk in _copied_disks(of_vm))
    return [storage for storage in found if not storage.is_shared]


def _copied_disks(of_vm: Iterable[Drive]) -> list[Drive]:
    return [one for one in of_vm if drives.volume(one) and not drives.is_cdrom(one) and one.get("replicate") != "0"]


def _can_replicate(storage: Storage) -> bool:
    return storage.type == "zfspool"
