"""Writes VM_OPTIONS to a VM, and takes them back when a rebuild fails."""

from collections.abc import Mapping, Sequence

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.model import VmConfig, VmFacts
from homelab.model.downtime import Downtime
from homelab.model.proxmox import EMPTY_MAPPING
from homelab.model.settings import VmOption
from homelab.planning.options.option_rules import NEW_DISK, find_cloud_init_drive, find_edits, with_edits
from homelab.vm_manager.power.vm_values import limit_to_harmless, roll_back_values, with_spare_disks, write_values


def merge_options(options: Sequence[VmOption], config: VmConfig, settings: Mapping[str, str]) -> dict[str, str]:
    """Return the values that give the VM both these other settings and the options."""
    values = {**settings, **find_edits(options, with_edits(config, settings))}
    return {name: value for name, value in values.items() if value or name in config.values}


def apply_options(
    pve: Proxmox, vm: VmFacts, options: Sequence[VmOption], settings: Mapping[str, str] = EMPTY_MAPPING
) -> None:
    """Write whatever the VM lacks of the options. Safe to repeat.

    `settings` go into the same request, because Proxmox checks the memory and `balloon` against each other.
    """
    values = merge_options(options, vm.config, settings)
    write_values(pve, vm, with_spare_disks(pve, vm, values))


def roll_back_options(
    context: Context, vm: VmFacts, options: Sequence[VmOption], recorded: Mapping[str, str | None], *, is_trusted: bool
) -> None:
    """Put back the values that a rebuild has recorded. A disk that it added stays in the VM as an unused disk.

    `is_trusted` means that this run read the values from the VM's configuration, and not from its notes.
    """
    declared = VmConfig({option.name: option.value for option in options})
    before = VmConfig({name: text or "" for name, text in recorded.items()})
    cloud_init_slots = [drive.key for drive in map(find_cloud_init_drive, (before, vm.config)) if drive]
    names = {*declared.values, *cloud_init_slots, "memory"} - {"tags"}
    previous = {name: text for name, text in before.values.items() if name in names}
    added = (drive for drive in declared.drives if previous.get(drive.key) == "")
    new_disks = {drive.key: drive.volume for drive in added if NEW_DISK.fullmatch(drive.volume)}
    downtime = Downtime(0, previous=previous, new_disks=new_disks)
    if not is_trusted:
        downtime = limit_to_harmless(downtime, vm, declared.values, context.report)
    roll_back_values(context.pve, vm, downtime)
