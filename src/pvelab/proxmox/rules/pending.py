"""Pending changes to a VM's configuration, and hotplugging.

After vmconfig_hotplug_pending and vmconfig_apply_pending of qemu-server 9.2.
"""

from __future__ import annotations

from collections.abc import Collection

from pvelab.proxmox.responses import ROOT_SSH, ApiError, Caller, WarningLine, refused
from pvelab.proxmox.rules import configs, drives, permissions, storages, volume_names, volumes
from pvelab.proxmox.rules.drives import Drive
from pvelab.proxmox.rules.volumes import Log
from pvelab.proxmox.state import Vm, World

APPLIED_AT_ONCE = frozenset(
    {"description", "hookscript", "lock", "migrate_downtime", "migrate_speed", "name", "onboot", "protection",
     "shares", "startup", "tags", "vmstatestorage", *configs.CLOUDINIT_OPTIONS, *(f"ipconfig{n}" for n in range(32))}
)  # fmt: skip
DEFAULT_HOTPLUG = "network,disk,usb"
FIXED_WHILE_RUNNING = ("aio", "discard", "iothread", "queues", "product", "cache", "ssd", "vendor", "ro")
"""What a running VM does not change of a disk that it has."""


class _Waits(Exception):
    """The change cannot be applied while the VM runs. This is not an error."""


def apply(world: World, vm: Vm, changed: Collection[str], log: Log, caller: Caller) -> dict[str, str]:
    """Apply the pending changes that are possible now, and return the errors by option.

    A running VM gets only the given options.
    """
    if vm.is_running:
        return apply_running(world, vm, changed, log, caller)
    return apply_stopped(world, vm, log, caller)


def apply_stopped(world: World, vm: Vm, log: Log, caller: Caller = ROOT_SSH) -> dict[str, str]:
    """Apply all pending changes to a stopped VM, and return the errors by option."""
    vm.half_unplugged.clear()
    if not vm.pending and not vm.unplug:
        return {}
    problems: dict[str, str] = {}
    for option, is_forced in sorted(vm.unplug.items()):
        try:
            _take_away(world, vm, option, is_forced, log, caller)
        except ApiError as error:
            problems[option] = f"unable to apply pending change {option} : {error.reason}\n"
    for option in list(vm.pending):
        value = vm.pending.pop(option)
        if drives.is_drive(option) and option in vm.config:
            before = drives.parse(world, option, vm.config[option])
            if before["file"] != drives.parse(world, option, value)["file"]:
                keep_unused(world, vm, before, log)
        vm.config[option] = value
    configs.save(world, vm)
    return problems


def apply_running(world: World, vm: Vm, changed: Collection[str], log: Log, caller: Caller) -> dict[str, str]:
    """Hotplug the given options where possible, and return the errors by option."""
    problems: dict[str, str] = {}
    for option in [name for name in vm.pending if name in APPLIED_AT_ONCE]:
        vm.config[option] = vm.pending.pop(option)
    for option, is_forced in sorted(vm.unplug.items()):
        if option in changed:
            try:
                _require_removable(world, vm, option)
                _take_away(world, vm, option, is_forced, log, caller)
            except _Waits:
                continue
            except ApiError as error:
                problems[option] = f"hotplug problem - {error.reason}\n"
    for option in [name for name in vm.pending if name in changed]:
        try:
            _plug(world, vm, option, log)
        except _Waits:
            continue
        except ApiError as error:
            problems[option] = f"hotplug problem - {error.reason}\n"
        else:
            vm.config[option] = vm.pending.pop(option)
    configs.save(world, vm)
    if any(drives.is_drive(option) for option in changed):
        world.guests.disks_changed(vm)
    return problems


def keep_unused(world: World, vm: Vm, drive: Drive, log: Log) -> None:
    """A drive leaves its slot: its disk becomes unusedN if it is the VM's own, a cloud-init drive is removed."""
    volid = drives.volume(drive)
    if drives.is_cloudinit(drive):
        try:
            _free(world, vm, volid, log)
        except ApiError as error:
            log.append(WarningLine(error.reason))
    elif volid and not drives.is_cdrom(drive):
        storage = volume_names.split(volid)[0]
        if storage not in storages.all_storages(world):
            text = f"storage '{storage}' no longer exists, volume '{volid}' will be removed from config"
            log.append(WarningLine(f"WARN: {text}"))
        elif volumes.owner(world, volid) == vm.vmid and volid not in configs.unused(vm).values():
            vm.config[drives.first_unused(vm.config)] = volid
            volumes.note_written(world, world.nodes[vm.node], volid)


def destroy(world: World, vm: Vm, option: str, volid: str, caller: Caller, log: Log) -> None:
    """Remove the disk of an option for good; one that is another VM's stays. Raises ApiError."""
    if volumes.owner(world, volid) != vm.vmid:
        return
    permissions.require(world, caller, f"/storage/{volume_names.split(volid)[0]}", "Datastore.AllocateSpace")
    if is_used_elsewhere(world, vm, option, volid):
        raise refused(f"unable to delete '{volid}' - volume is still in use (snapshot?)")
    _free(world, vm, volid, log)


def is_used_elsewhere(world: World, vm: Vm, option: str, volid: str) -> bool:
    """Has another drive of the VM this disk, or a snapshot?"""
    here = {name: value for name, value in vm.config.items() if name != option}
    used = (drive for config in (here, *vm.snapshots.values()) for _, drive in drives.of_config(world, config))
    return any(drive["file"] == volid for drive in used)


def _free(world: World, vm: Vm, volid: str, log: Log) -> None:
    storage, name = volume_names.split(volid)
    volumes.remove(volumes.at(world, world.nodes[vm.node], storage), name, log)


def _take_away(world: World, vm: Vm, option: str, is_forced: bool, log: Log, caller: Caller) -> None:
    """Take an option out of the configuration: a drive's disk becomes unusedN, or is destroyed if forced."""
    if option in vm.config and drives.is_drive(option):
        drive = drives.parse(world, option, vm.config[option])
        if is_forced and drives.volume(drive) and not drives.is_cdrom(drive):
            destroy(world, vm, option, drive["file"], caller, log)
        else:
            keep_unused(world, vm, drive, log)
    vm.config.pop(option, None)
    del vm.unplug[option]


def _require_removable(world: World, vm: Vm, option: str) -> None:
    """Check that the option can be removed while the VM runs. Raises _Waits or ApiError."""
    if option in APPLIED_AT_ONCE:
        return
    if not _has_hotplug(vm, option):
        raise _Waits
    _require_unpluggable(world, vm, option)


def _require_unpluggable(world: World, vm: Vm, option: str) -> None:
    if option in drives.boot_devices(vm.config) and drives.is_drive(option):
        raise refused(f"can't unplug bootdisk '{option}'")
    if option.startswith(("ide", "sata")):
        raise refused(f"can't unplug device '{option}'")
    if option in vm.half_unplugged:  # Proxmox finds no such disk any more, and leaves its controller
        vm.half_unplugged.remove(option)
    elif (device := _pci_device(vm, option)) and not world.guests.obeys_acpi(vm):
        if option.startswith("scsi"):
            vm.half_unplugged.add(option)
        raise refused(f"error on hot-unplugging device '{device}' - still busy in guest?")


def _pci_device(vm: Vm, option: str) -> str:
    """Return the PCI device that the guest must release with a disk. It is empty for a shared controller."""
    if option.startswith("scsi") and vm.config.get("scsihw") == "virtio-scsi-single":
        return f"virtio{option}"
    return option if option.startswith("virtio") else ""


def _plug(world: World, vm: Vm, option: str, log: Log) -> None:
    """Hotplug the pending value of an option. Raises _Waits or ApiError."""
    value, present = vm.pending[option], vm.config.get(option)
    if drives.is_drive(option) and present is not None:
        _exchange(world, vm, option, log)
    elif option == "hotplug":
        if {"cpu", "memory"} & {*value.split(","), *_hotplugged(vm)}:
            raise _Waits
    elif not _has_hotplug(vm, option) or (drives.is_drive(option) and world.plugs_no_disks):
        raise _Waits
    elif present is not None and drives.NET.fullmatch(option):
        cards = [drives.parse_net(world, text) for text in (present, value)]
        if len({(card["model"], card.get("macaddr")) for card in cards}) > 1:
            raise _Waits


def _exchange(world: World, vm: Vm, option: str, log: Log) -> None:
    """Change the disk, medium or settings of an existing drive. Raises _Waits or ApiError."""
    before, after = (drives.parse(world, option, text) for text in (vm.config[option], vm.pending[option]))
    if drives.is_cdrom(before) != drives.is_cdrom(after):
        raise refused("unable to change media type")
    if drives.is_cdrom(before):
        if drives.is_cloudinit(before) and after["file"] == "none":
            keep_unused(world, vm, before, log)
    elif before["file"] == after["file"]:
        if any(before.get(name) != after.get(name) for name in FIXED_WHILE_RUNNING):
            raise _Waits
    elif "disk" not in _hotplugged(vm):
        raise _Waits
    else:
        _require_unpluggable(world, vm, option)
        keep_unused(world, vm, before, log)


def _has_hotplug(vm: Vm, option: str) -> bool:
    """Return whether this kind of device can be hotplugged."""
    feature = {"net": "network", "scsi": "disk", "virtio": "disk", "tablet": "usb"}.get(option.rstrip("0123456789"))
    return feature in _hotplugged(vm)


def _hotplugged(vm: Vm) -> list[str]:
    return vm.config.get("hotplug", DEFAULT_HOTPLUG).replace("1", DEFAULT_HOTPLUG).split(",")
