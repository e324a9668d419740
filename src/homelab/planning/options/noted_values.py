"""Decides which values in a VM's notes a rollback may write. Pure.

Proxmox users with few privileges can edit notes, and homelab may be root. So nothing that comes from the notes may give
the VM a part of the host or another volume, run code on the host, or take away a disk that homelab did not add.
"""

import re
from collections.abc import Container, Mapping

from homelab.model import DRIVE_KEY, VmConfig
from homelab.model.vm_schema import SCHEMAS, family_of, parse_value
from homelab.planning.options.option_rules import CLOUD_INIT_VOLUME, MAPPING_KINDS, find_cloud_init_drive, needs_root
from homelab.planning.specification.data_disk import find_data_drive

HARMLESS_KEYS = re.compile(r"cores|memory|cpu|nameserver")
"""The settings that a restart changes, apart from those that VM_OPTIONS accepts."""
USES_HOST = (*MAPPING_KINDS, "cicustom", "rng")


def keep_harmless(noted: Mapping[str, str], vm_config: VmConfig, declared: Container[str]) -> dict[str, str]:
    """Return the values that are safe to write, whoever noted them. `declared` has the names in VM_OPTIONS."""
    return {
        name: text for name, text in noted.items() if _is_harmless(name, text, vm_config, is_declared=name in declared)
    }


def _is_harmless(name: str, text: str, vm_config: VmConfig, *, is_declared: bool) -> bool:
    """Return whether a rollback may set `name` to `text`. An empty text deletes the setting."""
    if name not in SCHEMAS:
        return HARMLESS_KEYS.fullmatch(name) is not None
    if DRIVE_KEY.fullmatch(name):
        return _is_own_drive(name, text, vm_config) if text else _may_detach(name, vm_config, is_declared=is_declared)
    if not text:
        return is_declared or SCHEMAS[name].area != ""  # only root may change a setting without an area
    return family_of(name) not in USES_HOST and not needs_root({name: text}, vm_config)


def _is_own_drive(slot: str, text: str, vm_config: VmConfig) -> bool:
    """Return whether the value names the volume that is in this slot already, or a cloud-init drive for a free slot."""
    noted = VmConfig({slot: text})
    properties = parse_value(slot, text)
    if (
        "import-from" in properties
        or properties.get("file") != noted.volume(slot)
        or needs_root(noted.values, vm_config)
    ):
        return False

    if slot in vm_config.values:
        return noted.volume(slot) == vm_config.volume(slot)
    return CLOUD_INIT_VOLUME.fullmatch(noted.volume(slot)) is not None  # a rollback allocates a new one


def _may_detach(slot: str, vm_config: VmConfig, *, is_declared: bool) -> bool:
    """Return whether the slot is empty, or has the cloud-init drive or an additional drive from VM_OPTIONS."""
    drive = vm_config.drive(slot)
    if drive is None or drive == find_cloud_init_drive(vm_config):
        return True
    return is_declared and drive not in (vm_config.system_drive, find_data_drive(vm_config))
