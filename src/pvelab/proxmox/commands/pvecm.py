"""pvecm: how a cluster carries on without a dead node, and how a node publishes its SSH key again."""

from pvelab.network.machines import Process
from pvelab.proxmox.commands.tool import FAILED
from pvelab.proxmox.rules import power
from pvelab.proxmox.state import Node, World


async def pvecm(world: World, node: Node, process: Process) -> int:
    match process.argv[1:]:
        case ["expected", votes] if votes.isdecimal():
            return _expect(world, process, int(votes))
        case ["delnode", name]:
            return _delete_node(world, process, name)
        case ["updatecerts"]:
            line = f"{node.hostname} {node.host_key}"
            world.pve.provide(f"/nodes/{node.hostname}/ssh_known_hosts", line.encode(), mode=0o640)
            return 0
    return _fail(process, "pvelab implements only `pvecm expected VOTES`, `pvecm delnode NODE` and `pvecm updatecerts`")


def _expect(world: World, process: Process, votes: int) -> int:
    if world.is_split or any(node.isolation for node in world.nodes.values()):
        return _fail(process, "pvelab does not implement `pvecm expected` in a partitioned cluster")
    if votes < sum(node.is_heard for node in world.members):
        return _fail(process, "Unable to set expected votes: CS_ERR_INVALID_PARAM", exit_code=1)
    world.expected_votes = votes
    power.start_waiting_vms(world)
    return 0


def _delete_node(world: World, process: Process, name: str) -> int:
    """Only corosync forgets the node. The configurations of its guests stay in /etc/pve, and are still listed."""
    if not world.is_quorate:
        return _fail(process, "cluster not ready - no quorum?")
    if all(node.hostname != name for node in world.members):
        return _fail(process, f"Node/IP: {name} is not a known host of the cluster.")
    if world.nodes[name].is_up:
        return _fail(process, "pvelab does not implement `pvecm delnode` for a node that is running")
    world.removed_nodes.add(name)
    world.expected_votes = 0
    process.print(f"Killing node {world.nodes[name].nodeid}")
    process.print_error("Could not kill node (error = CS_ERR_NOT_EXIST)")
    return 0


def _fail(process: Process, message: str, exit_code: int = FAILED) -> int:
    process.print_error(message)
    return exit_code
