"""Decides whether a scheduled run resumes a VM that a full storage has paused, and words the advice. Pure."""

from collections.abc import Sequence

from homelab.errors import join_hints, run_hint
from homelab.model import TAG_KEEP, StorageState, VmFacts
from homelab.model.settings import Config
from homelab.planning.schedule.hung_vm import is_full, list_forbidding_settings


def list_storages_without_room(vm: VmFacts, storages: Sequence[StorageState]) -> list[str]:
    """Return the storages of the VM's disks that are full, or are not known to have room."""
    with_room = {storage.name for storage in storages if storage.is_active and not is_full(storage)}
    in_use = {disk.storage for disk in vm.config.attached_disks} & vm.config.needed_storages  # not a host's device
    return sorted(in_use - with_room)


def find_objection_to_resume(vm: VmFacts, config: Config) -> str:
    """Return the setting or the tag that forbids the schedule to resume the VM, or ""."""
    if TAG_KEEP in vm.config.tags:
        return f"it has the tag {TAG_KEEP}"
    return next(list_forbidding_settings(config), "")


def describe_resume(vm: VmFacts) -> str:
    return run_hint(f"To resume the VM now, run this on {vm.node}:", f"qm resume {vm.vmid}")


def advise_on_paused_vm(vm: VmFacts, storages: Sequence[StorageState], config: Config) -> str:
    """Return the cure. Only a scheduled run promises a resume, because no other run knows that there is a schedule."""
    full = " and ".join(list_storages_without_room(vm, storages))
    if not full:
        return join_hints("Its storage has free space now.", describe_resume(vm))

    free_space = f"Free up space on {full} (`pvesm status` shows the usage)."
    if config.request.is_unattended and not find_objection_to_resume(vm, config):
        return f"{free_space} The schedule then resumes the VM."
    return run_hint(f"{free_space} Then run this on {vm.node}:", f"qm resume {vm.vmid}")
