"""Tells of a VM whose disks are full, from what a run reads anyway. Pure functions.

The guest agent knows both disks. Where it cannot be asked, the Node's taint tells of the disk that k3s is on.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.guest.fstab import DATA
from homelab.model import Drive, K3sNode, Outcome, Status, VmFacts
from homelab.planning.data_disk import drive_of, is_in_use
from homelab.runtime.invocation import command

NEARLY_FULL_PERCENT = 90
"""From 85 % on, k3s deletes the images that no pod uses."""
FULL_PERCENT = 95
"""From here on, k3s evicts pods."""
DISK_PRESSURE = "node.kubernetes.io/disk-pressure:NoSchedule"


def full_disks(
    node: str, vm: VmFacts, file_systems: Sequence[AgentFileSystem], member: K3sNode | None
) -> Iterator[Outcome]:
    """A failure for each disk that is full, a warning for one that nearly is.

    Without the present figure, which would make it news to each scheduled run.
    """
    percent = {one.mount_point: 100 * one.used_bytes / one.total_bytes for one in file_systems if one.total_bytes}
    disks = {"/": ("system disk", vm.config.system_drive)}
    if is_in_use(vm.config):
        disks[DATA] = ("data disk", drive_of(vm.config))
    of_k3s = DATA if DATA in disks else "/"
    for place, (name, drive) in disks.items():
        what = f"the {name} of {vm.title}"
        cure = _cure(vm, place, drive)
        used = percent.get(place, 0)
        if used >= FULL_PERCENT:
            harm = "k3s evicts pods" if place == of_k3s else "logs and updates cannot be written"
            yield Outcome(node, Status.FAILED, f"{what} is full", f"{FULL_PERCENT} % or more are used; {harm}", cure)
        elif place == of_k3s and member and DISK_PRESSURE in member.taints:
            yield Outcome(node, Status.FAILED, f"{what} is full", "its Node has DiskPressure; k3s evicts pods", cure)
        elif used >= NEARLY_FULL_PERCENT:
            yield Outcome(
                node, Status.SKIPPED, f"{what} is nearly full", f"over {NEARLY_FULL_PERCENT} % are used", cure
            )


def _cure(vm: VmFacts, place: str, drive: Drive | None) -> str:
    as_root = command(f"ssh {vm.config.name.lower()} sudo")
    look = f"{as_root} du -xh -d 4 -t 500M {place}"
    grow = f"qm resize {vm.vmid} {drive.key if drive else 'DISK'} +10G; then here: {as_root} systemctl reboot"
    return f"to see what takes the room: {look}; to give it more, on {vm.node}: {grow}"
