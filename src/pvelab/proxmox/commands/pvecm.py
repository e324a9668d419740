"""pvecm: the two commands with which a cluster carries on without a dead node."""

from pvelab.network.machines import Process
from pvelab.proxmox.state import World


async def pvecm(world: World, process: Process) -> int:
    match process.argv[1:]:
        case ["expected", votes] if votes.isdecimal():
            failure = _expect(world, int(votes))
        case ["delnode", name]:
            failure = _delete_node(world, name)
        case _:
            failure = "pvelab implements only `pvecm expected VOTES` and `pvecm delnode NODE`"
    if failure:
        process.complain(failure)
    return 255 if failure else 0


def _expect(world: World, votes: int) -> str:
    if world.is_split or any(node.isolation for node in world.nodes.values()):
        return "pvelab does not implement `pvecm expected` in a partitioned cluster"
    if votes < sum(node.is_heard for node in world.members):
        return "Unable to set expected votes: CS_ERR_INVALID_PARAM"
    world.expected_votes = votes
    return ""


def _delete_node(world: World, name: str) -> str:
    """Only corosync forgets the node. The configurations of its guests stay in /etc/pve, and are still listed."""
    if not world.is_quorate:
        return "cluster not ready - no quorum?"
    if all(node.hostname != name for node in world.members):
        return f"Node/IP: {name} is not a known host of the cluster."
    if world.nodes[name].is_up:
        return "pvelab does not implement `pvecm delnode` for a node that is running"
    world.removed_nodes.add(name)
    return ""
