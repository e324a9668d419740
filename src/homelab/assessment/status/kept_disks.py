"""Lists the old OS disks that a VM keeps, with the space they use and the commands to use or delete them."""

from collections.abc import Sequence
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import join_hints, or_none, run_hint
from homelab.health_checker.disk_facts.disk_identifier import DiskIdentifier
from homelab.model import VmFacts
from homelab.model.sizes import format_bytes, format_disk_size
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.state import vm_notes


class KeptDisk(NamedTuple):
    """A previous OS disk of a VM."""

    node: str
    """The Proxmox host that hosts the VM."""
    drive: str
    """The disk's key in the VM config, such as unused0."""
    volume: str
    size: str
    replaced_at: float
    is_next: bool
    """`undo` would roll back to this disk."""
    digest: str
    """The digest of the VM config. After the config changes, `drive` may refer to another disk."""
    is_redundant: bool
    """A scan has shown that nothing exists only on this disk."""
    used_bytes: int = 0
    """The amount of data on the disk, or 0 if the storage does not report it."""
    snapshots: tuple[str, ...] = ()
    """The snapshots that contain the disk. Proxmox refuses to delete it while there are any."""


def read_kept_disks(context: Context, vm: VmFacts) -> tuple[KeptDisk, ...]:
    """Return the VM's old OS disks with their usage and snapshots, as far as these can be read.

    The newest comes first. Return none during a rebuild, which may need them.
    """
    pve = context.pve
    vm = DiskIdentifier(context, vm).vm
    record = vm_notes.read(vm.config)
    drive_keys = {drive.volume: drive.key for drive in vm.config.unused_drives}
    remaining = [old for old in record.old_os_disks if old.volume in drive_keys]
    if record.unfinished_rebuild or not remaining:
        return ()

    snapshots = or_none(lambda: pve.snapshot_volumes(vm.node, vm.vmid)) or {}
    return tuple(
        KeptDisk(
            node=vm.node,
            drive=drive_keys[old.volume],
            volume=old.volume,
            size=old.size,
            replaced_at=old.replaced_at,
            is_next=old == record.os_disk_for_undo,
            digest=vm.config.digest,
            is_redundant=record.is_redundant(old),
            used_bytes=_read_used_bytes(pve, vm, old.volume),
            snapshots=tuple(name for name, volumes in snapshots.items() if old.volume in volumes),
        )
        for old in remaining
    )


def _read_used_bytes(pve: Proxmox, vm: VmFacts, volume: str) -> int:
    """Return the amount of data on a ZFS volume or, if its name has a slash, in a file. Return 0 if it is unknown."""
    if "/" not in volume:
        return or_none(lambda: pve.zvol_written_bytes(vm.node, volume)) or 0
    rows = or_none(lambda: pve.list_vm_disks(vm.node, volume.partition(":")[0], vm.vmid)) or ()
    return sum(row.used_bytes for row in rows if row.volume == volume)


def describe(disks: Sequence[KeptDisk], vm_name: str, now: float) -> list[tuple[str, str]]:
    """Return a text and a cure for each of a VM's old OS disks."""
    descriptions = []
    for disk in disks:
        age = format_rough_duration(now - disk.replaced_at)
        size = format_disk_size(disk.size)
        usage = f", {format_bytes(disk.used_bytes)} written" if disk.used_bytes else ""
        cure = join_hints(
            "" if disk.is_redundant else "It may hold the only copy of some files, so it never expires.",
            run_hint("To roll back to it, run:", command(f"undo {vm_name}")) if disk.is_next else "",
            _deletion_hint(disk, vm_name),
        )
        descriptions.append(
            (f"{vm_name} keeps an old OS disk, replaced {age} ago ({disk.volume}, {size}{usage})", cure)
        )
    return descriptions


def _deletion_hint(disk: KeptDisk, vm_name: str) -> str:
    if disk.snapshots:
        return f"It cannot be deleted until these snapshots of the VM are deleted: {', '.join(disk.snapshots)}."
    return run_hint("To review and delete it, run:", command("prune", vm_name))
