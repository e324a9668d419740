"""A second drive in one host, which dies. `losses.py` follows the way back, and this checks what is left."""

from __future__ import annotations

from collections.abc import Iterator

from crash.loss_rows import Loss, Row
from pvelab.lab import GIB, Lab, StorageSpec
from support.scenarios import world

DRIVE = StorageSpec("fast", "zfspool", ("images", "rootdir"), 900 * GIB)
OTHER = "local-zfs"


def list_storages(row: Row, host: str) -> tuple[StorageSpec, ...]:
    """Return the drive if this host has it. A replica needs a storage of the same name."""
    has_drive = row.loss.on_drive and (host in row.loss.hosts or "replica" in row.copies)
    return (DRIVE,) if has_drive else ()


def choose_storages(loss: Loss) -> dict[str, str]:
    """Return the key that creates the VM on the drive or beside it."""
    storage = DRIVE.name if loss.on_drive in ("all", "os") else OTHER
    return {f"STORAGE_{host.removeprefix('pve')}": storage for host in loss.hosts if loss.on_drive}


def arrange_disks(lab: Lab, loss: Loss) -> None:
    """Leave only the disks on the drive that are to be lost."""
    (host,) = loss.hosts
    vmid, _ = world.vm_on(lab, host)
    lines = {
        "all": f"qm disk move {vmid} scsi0 {DRIVE.name} --delete 1" if loss.is_joined else "true",
        "os": f"qm disk move {vmid} scsi20 {OTHER} --delete 1",
        "data": f"qm disk move {vmid} scsi20 {DRIVE.name} --delete 1",
        "added": f"qm set {vmid} --scsi1 {DRIVE.name}:10",
    }
    lab.shell(host, lines[loss.on_drive])


def strike(lab: Lab, loss: Loss) -> None:
    (host,) = loss.hosts
    lab.fault("drive-dies", node=host, storage=DRIVE.name, replaced=int(loss.fate == "recreated"))
    if loss.fate == "removed":
        lab.shell(host, f"pvesm remove {DRIVE.name}")


def list_disks(lab: Lab) -> set[tuple[str, str]]:
    """Return the place and the ID of each disk on an active storage. Cloud-init drives hold no data."""
    places = lab.snapshot()["volumes"]
    return {(place, volume) for place, volumes in places.items() for volume in volumes if "cloudinit" not in volume}


def check_disks(lab: Lab, row: Row, disks: set[tuple[str, str]]) -> Iterator[str]:
    """Yield what is wrong once an inactive drive is back. `disks` is from after the loss."""
    _, vm = next(one for one in lab.snapshot()["vms"].items() if one[1]["config"]["name"].endswith(row.loss.hosts[0]))
    keeps_one_disk = row.loss.is_joined and row.way == "proxmox-backup"
    if not keeps_one_disk and "serial=homelab-data" not in str(vm["config"]):
        yield "The VM has no data disk."

    has_old_disks = any(place == f"{row.loss.hosts[0]}/{DRIVE.name}" for place, _ in list_disks(lab))
    if row.loss.fate == "inactive" and not has_old_disks:
        yield "The drive has come back, but its disks were deleted."
    if deleted := disks - list_disks(lab):
        yield f"These disks were deleted: {sorted(deleted)}."
