"""Settings and queries for several VMs on one Proxmox host."""

from __future__ import annotations

from typing import Any

from pvelab.lab import Lab
from support.scenarios.world import system_disk, uuid_of

FIRST = "k3s-vm-pve2"
SECOND = "k3s-vm-pve2-2"
THIRD = "k3s-vm-pve2-3"
_BLOCK_KEYS = ("NODE", "NODE_HOST", "STORAGE", "IMG_STORAGE", "CPU_RATIO", "MEMORY_RATIO", "NETWORK_IFACES")
NO_BLOCKS: dict[str, str | None] = {f"{key}_{number}": None for key in _BLOCK_KEYS for number in (1, 2, 3)}
ONE_HOST: dict[str, str | None] = {
    **NO_BLOCKS,
    "NODE_1": "pve2",
    "STORAGE_1": "local-zfs",
    "VM_DISK_SIZE": "60G",
    "NODE_2": "pve2",
    "VM_NAME_2": SECOND,
    "NODE_3": "pve2",
    "VM_NAME_3": THIRD,
}


def later_blocks(lab: Lab, per_node: int) -> dict[str, str]:
    """Return the blocks that `.env` needs for the later VMs of the seed `healthy:per_node=N`."""
    vms = [(node.name, position) for position in range(2, per_node + 1) for node in lab.spec.nodes]
    settings = {}
    for number, (node, position) in enumerate(vms, start=len(lab.spec.nodes) + 1):
        settings |= {f"NODE_{number}": node, f"VM_NAME_{number}": f"k3s-vm-{node}-{position}"}
    return settings


def vms_by_name(lab: Lab) -> dict[str, dict[str, Any]]:
    """Return every VM with its VMID."""
    return {vm["config"]["name"]: {**vm, "vmid": vmid} for vmid, vm in lab.snapshot()["vms"].items()}


def identities(lab: Lab) -> dict[str, tuple[str, str]]:
    """Return each VM's UUID and OS disk. A rebuild changes the disk."""
    return {name: (uuid_of(vm), system_disk(vm)) for name, vm in vms_by_name(lab).items()}
