"""Fills and examines the pools that hold VM disks. See `scripts/bench --disasters`."""

from __future__ import annotations

from collections.abc import Iterator

from pvelab.lab import Lab
from pvelab.proxmox.rules import storages
from pvelab.proxmox.state import Capacity, World

MAX_USED_PERCENT = 90


def leave_free(lab: Lab, host: str, name: str, free_bytes: int) -> None:
    """Let other guests take all of the pool but this much."""

    def fill(world: World) -> None:
        storage, node = storages.find(world, name), world.nodes[host]
        taken_bytes = storages.room(world, storage, node).available_bytes - free_bytes
        world.capacities.setdefault(storages.key(storage, node), Capacity()).other_bytes += taken_bytes

    lab.look(fill)


def list_full_pools(lab: Lab) -> list[str]:
    """Return a sentence for each pool with less than a tenth free, and for each restore that has run out of room."""

    def examine(world: World) -> Iterator[str]:
        pools = [one for one in storages.all_storages(world).values() if one.type in ("lvmthin", "zfspool")]
        for node in (node for node in world.nodes.values() if node.is_up):
            for pool in (one for one in pools if storages.is_on(one, node) and storages.is_active(world, one, node)):
                room = storages.room(world, pool, node)
                if room.used_bytes * 100 > room.total_bytes * MAX_USED_PERCENT:
                    yield f"{pool.name} on {node.hostname} is {room.used_bytes / room.total_bytes:.0%} full."

        # Proxmox frees the disks of a failed restore, so only its task shows that the pool was full.
        for task in world.tasks.values():
            if "blk_pwrite" in (task.exitstatus or ""):
                yield f"A restore has failed: {task.exitstatus}"

    return lab.look(lambda world: list(examine(world)))
