"""The disk on which a VM keeps its k3s data, so that a new system goes on as the same member. Pure functions."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model import GIB, TAG_UNFINISHED, DataDisk, Drive, VmConfig, VmFacts, VmRecord
from homelab.runtime.invocation import command
from homelab.state import vm_notes

SERIAL = "homelab-data"
"""Tells the disk from all others, in Proxmox and in the VM. Its slot does not: people may move it."""
SLOTS = tuple(f"scsi{number}" for number in (*range(20, 31), *range(19, 0, -1)))
"""Where to plug it in, the best slot first: people count theirs from 0."""
FOLDERS = ("/var/lib/rancher", "/var/lib/kubelet", "/var/lib/longhorn", "/etc/rancher")
"""What is on the disk, and mounted where k3s looks for it. Never a folder deeper: the scripts of k3s unmount those."""
LARGEST_SYSTEM_BYTES = 16 * GIB
OPTIONS = f"serial={SERIAL},discard=on,iothread=1"


def options_in(config: VmConfig) -> str:
    """For a disk that is added. With another controller, as of the older script, each start would warn of iothread."""
    return OPTIONS if config.values.get("scsihw") == "virtio-scsi-single" else OPTIONS.removesuffix(",iothread=1")


class Sizes(NamedTuple):
    """How VM_DISK_SIZE is shared between the disks of a VM."""

    system_bytes: int
    data_gib: int


def shared(size_bytes: int) -> Sizes:
    """16 GiB for the system and the rest for the data; half each of less than 32 GiB."""
    data_gib = max(1, int(size_bytes - min(LARGEST_SYSTEM_BYTES, size_bytes // 2)) // GIB)
    return Sizes(size_bytes - data_gib * GIB, data_gib)


def drive_of(config: VmConfig) -> Drive | None:
    """The VM's data disk; None if it has none, or if that is unplugged."""
    return next((drive for drive in config.drives if drive.options.get("serial") == SERIAL), None)


def size_of_system(config: VmConfig, size_bytes: int) -> int:
    """The size of the VM's system disk, if VM_DISK_SIZE is `size_bytes`."""
    return shared(size_bytes).system_bytes if drive_of(config) else size_bytes


def free_slot(config: VmConfig) -> str:
    """Raises StopIteration if all SCSI slots are taken."""
    return next(slot for slot in SLOTS if slot not in config.values)


# --- what the VM's notes say of it ------------------------------------------------------------------------------------


class Use(Enum):
    """What came of mounting a data disk in a VM.

    NOT_YET: k3s still has its data on the system disk, since `homelab data-disk` has not ended. NEW_SYSTEM: the system
    has got what belonged to the one before, also its SSH host keys. FOUND_LATE: the system did not find the disk at its
    boot, so that k3s did not come up with it.
    """

    NOT_YET = "not yet"
    IN_USE = "in use"
    FOUND_LATE = "found late"
    NEW_SYSTEM = "by a new system"


def is_in_use(config: VmConfig) -> bool:
    """Is the VM's k3s on its data disk? Then a new system goes on as the same member."""
    return drive_of(config) is not None and not vm_notes.read(config).is_data_disk_new


def is_use_noted(config: VmConfig) -> bool:
    """Do the VM's notes name the data disk that it has, and say that the VM finds it by its UUID?"""
    record = vm_notes.read(config)
    drive = drive_of(config)
    is_named = bool(record.data_disk and drive and record.data_disk[::2] == (drive.volume, config.generation))
    return is_named and record.is_disk_by_uuid


def with_use_noted(record: VmRecord, now: float) -> VmRecord:
    """With the data disk that the VM has and since when, which it finds by its UUID. `now` is Unix time."""
    if (drive := drive_of(record.config)) is None:
        return record
    disk = DataDisk(drive.volume, record.data_disk.since if record.data_disk else now, record.config.generation)
    if record.data_disk and record.rebuild and record.rebuild.boot_id and not record.is_rebuild_over:
        # Stale data stays marked until the VM has joined as a new member, in case the rebuild is rolled back.
        disk = disk._replace(generation=record.data_disk.generation)
    return record._replace(data_disk=disk, is_data_disk_new=False, is_disk_by_uuid=True)


def is_restored(config: VmConfig) -> bool:
    """Was the VM restored from a backup, or rolled back to a snapshot, since its data disk was last in use?"""
    known = vm_notes.read(config).data_disk
    before = known.generation if known else ""
    now = config.generation
    return drive_of(config) is not None and "" not in (before, now) and before != now


def came_back(config: VmConfig, known: DataDisk, restored_at: float | None) -> bool:
    """Is the VM from a backup or snapshot, with or without its data disk? For the arguments see `trouble`."""
    has_other_generation = "" not in (known.generation, config.generation) and known.generation != config.generation
    return has_other_generation or (restored_at is not None and restored_at > known.since)


def is_rebuild_mark_stale(config: VmConfig) -> bool:
    """Check whether the VM's marks of an unfinished rebuild come from a backup or snapshot.

    A restored backup has the tags and notes of its time. A rollback restores the tags, but keeps the current notes.
    """
    record = vm_notes.read(config)
    if record.rebuild:
        return record.is_rebuild_over
    is_rolled_back = record.data_disk is not None and came_back(config, record.data_disk, None)
    return TAG_UNFINISHED in config.tags and record.replaced_at is not None and is_rolled_back


def trouble(vm: VmFacts, known: DataDisk, restored_at: float | None, *, is_shared: bool) -> Problem | None:
    """Why the VM's k3s data is not what it was; None if it is. `known` is the disk on which it was last seen.

    `restored_at` is when the VM came back from a backup or snapshot, None if unknown. `is_shared`: it is one of several
    members of etcd. Old data under the name of a living one costs writes that the cluster has confirmed.
    """
    config = vm.config
    since = vm_notes.stamp(known.since)
    replace = command(f"--replace {config.name}")
    restored = (
        f"the VM came back from a backup or snapshot{f' at {vm_notes.stamp(restored_at)}' if restored_at else ''}"
    )
    stay = _staying(vm, is_shared=is_shared)
    if is_restored(config):
        cure = f"{stay}; or, for a fresh Ubuntu with that data: {replace}"
        return Problem("it has old k3s data", f"{restored}; its data disk was in use since {since}", cure)
    if drive_of(config):
        return None
    is_older = came_back(config, known, restored_at)
    if slot := next((drive.key for drive in config.drives if drive.volume == known.volume), ""):
        why = f"{known.volume} has its k3s data since {since}"
        what = "unplugged"
        plug = f"qm set {vm.vmid} --{free_slot(config)} {known.volume},{OPTIONS}"
        if not slot.startswith("unused"):  # as Proxmox' web interface attaches an unused disk
            what = f"plugged in as {slot} without its serial"
            plug = f"qm set {vm.vmid} --delete {slot}; {plug}"
        if not is_older:
            return Problem(f"its data disk is {what}", why, f"on {vm.node}, while it is off: {plug}")
        off = f"qm shutdown {vm.vmid} --timeout 300; " if vm.is_running else ""
        cure = f"{stay}; or, for a fresh Ubuntu with the newer data, on {vm.node}: {off}{plug}; then: {replace}"
        return Problem(f"its data disk is {what}", f"{why}; {restored}, with older data", cure)
    why = f"{known.volume}, in use since {since}, is not in its configuration any more"
    if is_older:
        return Problem("it has lost its data disk", f"{why}; {restored}, with older data", stay)
    cure = f"restore the VM from a backup; or, to do without that data: {command(f'--force-replace {config.name}')}"
    return Problem("it has lost its data disk", why, cure)


def _staying(vm: VmFacts, *, is_shared: bool) -> str:
    """How to go on with the system and the data of a backup or snapshot. `data-disk` notes what is in use then."""
    name = vm.config.name.lower()
    steps = [] if vm.is_running else [f"on {vm.node}: qm start {vm.vmid}"]
    steps.append(f"run: {command(f'data-disk {name}')}")
    if not is_shared:
        return f"to keep it as it is now, {'; then '.join(steps)}"
    return (
        "do not start its k3s as the member that it was, which would undo writes of the cluster; to keep it as it is "
        f"now, have it join anew: kubectl delete node {name}; then {'; then '.join(steps)}"
    )
