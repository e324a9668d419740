"""Describes a VM that has a copy of its data disk attached, and says how to detach it. Pure.

A copy from a backup or a clone has the UUID by which the VM mounts its data disk, so any boot may mount either one.
"""

from collections.abc import Sequence

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import Drive, VmConfig, VmFacts
from homelab.planning.os_disks.attached_os import (
    GuestDisk,
    get_expected_serial,
    list_detach_commands,
    list_extra_drives,
)
from homelab.planning.specification.data_disk import SERIAL, SLOTS
from homelab.runtime.invocation import command
from homelab.state import vm_notes


def list_labelled_drives(config: VmConfig, disks: Sequence[GuestDisk]) -> list[Drive]:
    """Return the extra drives in which the guest sees the data disk's label, which is the same word as its serial."""
    serials = {disk.serial for disk in disks if disk.serial and SERIAL in disk.labels}
    return [drive for drive in list_extra_drives(config) if get_expected_serial(drive) in serials]


def is_on_original(vm: VmFacts, drives: Sequence[Drive], mounted_slot: str) -> bool:
    """Return whether the VM has mounted the first of these disks, and that is certainly not the copy.

    The notes have to name it. Versions before 1.20 could write a copy into the notes, so they are not trusted if
    another of these disks is in the data disk's usual slot.
    """
    first, *others = drives
    noted = vm_notes.read(vm.config).data_disk
    is_noted = noted is not None and noted.volume == first.volume
    return first.key == mounted_slot and is_noted and all(drive.key != SLOTS[0] for drive in others)


def describe(vm: VmFacts, drives: Sequence[Drive], mounted_slot: str) -> Problem:
    """Return the problem. The first drive counts as the data disk, and `mounted_slot` is "" if it is unknown."""
    if is_on_original(vm, drives, mounted_slot):
        return _describe_unused_copies(vm, drives[1:])

    mounted = next((drive for drive in drives if drive.key == mounted_slot), None)
    use = f"It has mounted {mounted.key}, but any" if mounted else "Any"
    choices = (
        run_hint(
            f"To keep {_name([kept])}, run on {vm.node}:",
            *list_detach_commands(vm, [drive for drive in drives if drive != kept]),
        )
        for kept in drives
    )
    cure = join_hints(
        f"{use} boot may have used either disk. Both may have newer data, so homelab chooses neither.",
        run_hint("When you have chosen, stop the VM:", command("stop", vm.config.name)),
        *choices,
        run_hint("Proxmox keeps the other disk as unused. Then start the VM:", command("start", vm.config.name)),
    )
    return Problem(f"{vm.title} may use old data", f"{_name(drives)} are copies of one data disk", cure)


def _describe_unused_copies(vm: VmFacts, copies: Sequence[Drive]) -> Problem:
    text = f"Unmount the copy if you have mounted it. To detach it before the VM boots again, run on {vm.node}:"
    return Problem(
        f"{vm.title} may boot with old data",
        f"{_name(copies)} is a copy of a data disk, and any boot may mount it in place of the real one",
        run_hint(text, *list_detach_commands(vm, copies)),
    )


def _name(drives: Sequence[Drive]) -> str:
    return " and ".join(f"{drive.key} ({drive.volume})" for drive in drives)
