"""The commands with which an administrator finds a ZFS replica, and takes a VM away from a dead node."""

import re

from pvelab.network.machines import Process
from pvelab.proxmox.commands import stores
from pvelab.proxmox.rules import configs
from pvelab.proxmox.state import Node, World
from pvelab.shell.coreutils import COMMANDS

_CONFIG = re.compile(r"/etc/pve/nodes/(?P<node>[^/]+)/qemu-server/(?P<vmid>\d+)\.conf")


async def mv(world: World, node: Node, process: Process) -> int:
    """A VM belongs to the node whose directory has its file, and no disk moves with it. Source: pmxcfs.adoc."""
    source = next(filter(None, map(_CONFIG.fullmatch, process.argv[1:-1])), None)
    if source and not world.is_writable_on(node):
        process.print_error(f"mv: cannot move '{source[0]}' to '{process.argv[-1]}': Permission denied")
        return 1
    if source and world.nodes[source["node"]].is_up and world.vms[int(source["vmid"])].is_running:
        process.print_error("pvelab does not implement moving the configuration of a VM that is running")
        return 1
    code = await COMMANDS["mv"](process)
    if source and code == 0:
        vm = world.vms[int(source["vmid"])]
        owners = [name for name in world.nodes if world.pve.is_file(f"/nodes/{name}/qemu-server/{vm.vmid}.conf")]
        if owners:
            vm.node = owners[0]
        else:
            configs.remove(world, vm)
    return code


async def zfs(world: World, node: Node, process: Process) -> int:
    """List the snapshots that replication has left on this target. Source: ReplicationState.pm.

    Given a store's volume, list its snapshots instead. `zfs list -H -o name -d 1 DATASET` lists its store,
    and `zfs destroy -r VOLUME` erases one.
    """
    if process.argv[1:-1] == ["destroy", "-r"]:
        if stores.erase(node, process.argv[-1]):
            return 0
        process.print_error(f"cannot destroy '{process.argv[-1]}': dataset is busy")
        return 1
    if process.argv[1:-1] == ["list", "-H", "-o", "name", "-d", "1"]:
        for name in (process.argv[-1], *stores.list_volumes(node, process.argv[-1])):
            process.print(name)
        return 0
    if process.argv[1:-1] == ["list", "-Hp", "-t", "snapshot", "-o", "name,creation"]:
        return 0  # no folder has snapshots
    if process.argv[1:7] != ["list", "-H", "-t", "snapshot", "-o", "name"]:
        process.print_error("pvelab implements only `zfs list -H -t snapshot -o name [VOLUME]`")
        return 2
    if len(process.argv) > 7:
        for snapshot in stores.list_snapshots(node, process.argv[7]):
            process.print(f"{process.argv[7]}@{snapshot}")
        return 0
    for name, state in world.replication_states.items():
        if world.replications[name]["target"] == node.hostname:
            for volume in state.originals.values():
                process.print(f"rpool/data/{volume.name}@__replicate_{name}_{state.status['last_sync']}__")
    return 0
