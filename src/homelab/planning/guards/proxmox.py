"""The reasons found in Proxmox not to delete or rebuild a VM: its state, its disks, and what hangs on it."""

from __future__ import annotations

import re
from collections.abc import Iterator

from homelab.model import (
    PASSTHROUGH_KEY,
    Attachments,
    Drive,
    Guard,
    VmConfig,
    VmFacts,
)
from homelab.planning.data_disk import drive_of
from homelab.runtime.invocation import command
from homelab.state import vm_notes

SYSTEM_DRIVES = ("efidisk", "tpmstate")
OWNER = re.compile(r"\bvm-(\d+)-")
"""Captures the VMID in a volume's name. Only with that VM does Proxmox destroy the volume."""
OF_KUBERNETES = re.compile(r"\bvm-\d+-pvc-")
"""A volume of the Proxmox CSI driver: k3s has it plugged in wherever the pods are that use it."""


def proxmox_guards(vm: VmFacts, expected_name: str, attached: Attachments) -> tuple[Guard, ...]:
    """The reasons found in Proxmox not to delete the VM."""
    found = (
        *_state_guards(vm, expected_name, attached, is_deleted=True),
        *_config_guards(vm, attached.current_config),
        *_missing_disk_guards(vm, attached.missing_disks),
        *_attachment_guards(vm, attached),
    )
    return tuple(_at_its_node(vm, one) for one in found)


def _at_its_node(vm: VmFacts, guard: Guard) -> Guard:
    """The only node where qm knows the VM."""
    return guard._replace(cure=f"on {vm.node}: {guard.cure}") if guard.cure.startswith("qm ") else guard


def rebuild_guards(
    vm: VmFacts, expected_name: str, attached: Attachments, *, is_named: bool = False
) -> tuple[Guard, ...]:
    """The reasons found in Proxmox not to give the VM a new system. All else that it has stays in it.

    What a person has added needs drivers or mounts that a new system lacks, so the VM is rebuilt only if it `is_named`.
    """
    in_use = {drive.volume for drive in vm.config.drives if drive not in vm.config.unused_drives}
    missing = attached.missing_disks
    found = [
        *_state_guards(vm, expected_name, attached),
        *plugged_in_twice(vm),
        *_missing_disk_guards(vm, None if missing is None else tuple(one for one in missing if one in in_use)),
        *_lost_data_disk_guards(vm, missing or ()),
    ]
    if not is_named:
        found += [] if attached.current_config else [_unreadable_config(vm)]
        cure = command(f"--replace {vm.config.name}")
        added = additions(vm, attached.current_config)
        found += [Guard(sentence, cure) for key, sentence in added.items() if not key.startswith("unused")]
    return tuple(_at_its_node(vm, one) for one in found)


def _state_guards(
    vm: VmFacts, expected_name: str, attached: Attachments, *, is_deleted: bool = False
) -> Iterator[Guard]:
    if vm.config.is_template:
        yield Guard(
            "it is a template",
            f"give the template another name: qm set {vm.vmid} --name NAME; or set another VM_NAME_n",
            is_absolute=True,
        )
    if attached.runs_homelab:
        yield Guard("homelab runs on it", "run homelab on another machine", is_absolute=True)
    if vm.config.is_protected and is_deleted:
        yield Guard("its protection is on", f"qm set {vm.vmid} --protection 0", is_absolute=True)
    if vm.status.lock and not vm.is_locked_by_creation:
        yield Guard(
            f"it is locked ({vm.status.lock})",
            unlocking(vm),
            is_absolute=True,
        )
    if vm.status.is_ha_managed:
        cure = (
            f"ha-manager set vm:{vm.vmid} --state started (after an error: disabled first); only to have it replaced: "
            f"ha-manager remove vm:{vm.vmid}"
        )
        yield Guard("it is managed by Proxmox HA", cure, is_absolute=True)
    if vm.config.name.lower() != expected_name:
        yield Guard(
            f"its name is {vm.config.name or '(none)'}, not {expected_name}",
            f"set VM_NAME_n to {vm.config.name or 'its name'} if it is the right VM",
        )


def plugged_in_twice(vm: VmFacts) -> Iterator[Guard]:
    """Reasons why the VM can neither start nor get a new system, which would have the old one on another disk.

    Taking one of the two out is safe: Proxmox does not list a volume as unused while the VM has it elsewhere.
    """
    disks = [one for one in vm.config.drives if not one.is_cdrom and one not in vm.config.unused_drives]
    own = (vm.config.system_drive, drive_of(vm.config))
    slots: dict[str, str] = {}
    for disk in sorted(disks, key=lambda one: one not in own):
        if (slot := slots.setdefault(disk.volume, disk.key)) != disk.key:
            sentence = f"its disk {disk.volume} is plugged in twice ({slot} and {disk.key})"
            yield Guard(sentence, f"on {vm.node}: qm set {vm.vmid} --delete {disk.key}", is_absolute=True)


def _config_guards(vm: VmFacts, current_config: VmConfig | None) -> Iterator[Guard]:
    configs = (vm.config, current_config or VmConfig({}))
    own = {drive.key for config in configs for drive in config.drives if _is_destroyed_with(vm, drive)}
    for key, sentence in additions(vm, current_config).items():
        cure = f"qm set {vm.vmid} --delete {key} while it is off, and add it again afterwards"
        if key in own:
            cure = f"to give it to another VM: qm disk move {vm.vmid} {key} --target-vmid OTHER --target-disk scsi1"
        yield Guard(sentence, cure)


def _is_destroyed_with(vm: VmFacts, drive: Drive) -> bool:
    """Not if it is a disk of the host, or a volume of another VM."""
    owner = OWNER.search(drive.volume)
    return not drive.volume.startswith("/") and (owner is None or int(owner[1]) == vm.vmid)


def additions(vm: VmFacts, current_config: VmConfig | None) -> dict[str, str]:
    """The data disks and host hardware that a person has added to the VM: a sentence for each, by its key.

    Looks at the config with and without pending changes, since either may name something that would be lost.
    """
    configs = (vm.config, current_config or VmConfig({}))
    disks = {drive.volume: drive for config in configs for drive in data_drives(config)}
    devices = {key: text for config in configs for key, text in config.values.items() if _is_host_device(key, text)}
    return {
        **{drive.key: f"it has the data disk {drive.key} ({drive.volume})" for drive in disks.values()},
        **{key: f"it uses host hardware ({key}: {text})" for key, text in sorted(devices.items())},
    }


def _is_host_device(key: str, text: str) -> bool:
    """A serial port counts only if it is a device; usually it is a socket."""
    return bool(PASSTHROUGH_KEY.fullmatch(key)) or (key.startswith("serial") and text.startswith("/dev/"))


def data_drives(config: VmConfig) -> tuple[Drive, ...]:
    """What a person has added: no system disk, present or past, nor homelab's data disk, a CD, EFI or TPM state.

    A volume of the cluster is none either: it is not destroyed with the VM, and its pods get it wherever they go.
    """
    disks = [drive for drive in config.drives if not drive.is_cdrom and not drive.key.startswith(SYSTEM_DRIVES)]
    past = {old.volume for old in vm_notes.read(config).old_systems}
    kept = {disk.volume for disk in config.unused_drives} & past  # a new disk may have the name of a deleted one
    own = {drive.volume for drive in (config.system_drive, drive_of(config)) if drive}
    return tuple(disk for disk in disks if disk.volume not in own | kept and not OF_KUBERNETES.search(disk.volume))


def _missing_disk_guards(vm: VmFacts, missing: tuple[str, ...] | None) -> Iterator[Guard]:
    if missing is None:
        needed = "Datastore.Audit on their storages and VM.Config.Disk on the VM"
        by_token = f"if SSH to {vm.node} does not work, the API token needs {needed}"
        yield _unreadable(vm, "disks", f"qm config {vm.vmid}; pvesm status; {by_token}")
    elif missing:
        yield Guard(
            f"its disk is missing from its storage ({', '.join(missing)})",
            f"check that its storage is mounted on {vm.node}; "
            "if the disk is lost for good: " + command(f"--force-replace {vm.config.name}"),
            is_missing_disk=True,
        )


def _lost_data_disk_guards(vm: VmFacts, missing: tuple[str, ...]) -> Iterator[Guard]:
    """A new system takes the place of the system disk alone: the VM would not start with it."""
    drive = drive_of(vm.config)
    if drive and drive.volume in missing:
        without = f"qm set {vm.vmid} --delete {drive.key}; then {command(f'--force-replace {vm.config.name}')}"
        yield Guard(
            "its k3s data is on a disk that is missing",
            f"restore the VM from a backup; or, to do without that data, on {vm.node}: {without}",
            is_absolute=True,
        )


def _unreadable_config(vm: VmFacts) -> Guard:
    return _unreadable(vm, "current config", f"qm config {vm.vmid} --current")


def _attachment_guards(vm: VmFacts, attached: Attachments) -> Iterator[Guard]:
    vmid = vm.vmid
    if attached.current_config is None:
        yield _unreadable_config(vm)
    if attached.has_snapshots is None:
        yield _unreadable(vm, "snapshots", f"qm listsnapshot {vmid}")
    elif attached.has_snapshots:
        yield Guard("it has snapshots", f"qm listsnapshot {vmid}, then qm delsnapshot {vmid} NAME")
    if attached.replication_jobs is None:
        yield _unreadable(vm, "replication jobs", "pvesr list")
    elif attached.replication_jobs:
        jobs = ", ".join(attached.replication_jobs)
        yield Guard(f"it is replicated ({jobs})", unreplicating(attached.replication_jobs), is_absolute=True)
    if attached.firewall is None:
        yield _unreadable(vm, "firewall settings", f"cat /etc/pve/firewall/{vmid}.fw")
    elif attached.firewall:
        yield Guard(
            f"it has its own firewall settings ({', '.join(attached.firewall)})",
            f"note them down and remove /etc/pve/firewall/{vmid}.fw",
        )
    if attached.acl_paths is None:
        yield _unreadable(vm, "permissions", "pveum acl list")
    elif attached.acl_paths:
        yield Guard(
            "it has its own permissions",
            f"give them on a pool that holds the VM, then take those on {attached.acl_paths[0]} away: "
            "pveum acl list; pveum acl delete",
        )


def unreplicating(jobs: tuple[str, ...]) -> str:
    """How to end replication jobs. Without --keep, the copies on the other nodes are deleted too."""
    ends = "; ".join(f"pvesr delete {job} --keep 1" for job in jobs)
    return f"{ends}; then run again when pvesr list no longer shows it"


def unlocking(vm: VmFacts) -> str:
    """What to do about a VM's lock."""
    if vm.status.lock == "suspended":
        return f"it hibernates, and goes on with, on {vm.node}: qm start {vm.vmid}"
    return f"wait for the {vm.status.lock} to end; if nothing is running, on {vm.node}: qm unlock {vm.vmid}"


def _unreadable(vm: VmFacts, what: str, command: str) -> Guard:
    return Guard(f"its {what} cannot be read", f"to see why, on {vm.node}: {command}")


def starting(vm: VmFacts) -> str:
    """How to bring up a VM that is stopped or paused, as it is."""
    word = "resume" if vm.status.status == "running" else "start"
    return f"{word} it, on {vm.node}: qm {word} {vm.vmid}"
