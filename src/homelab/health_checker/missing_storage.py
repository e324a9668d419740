"""Finds out whether a VM's disks are on a storage that Proxmox no longer has, and under which name they are now."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from shlex import join

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import is_unknown_storage
from homelab.errors import HomelabError, Problem
from homelab.model import Drive, VmFacts
from homelab.runtime.invocation import command


def trouble(pve: Proxmox, vm: VmFacts) -> Problem | None:
    """Why the VM cannot start, if a storage was renamed or removed. None unless Proxmox says so itself.

    Unused disks do not keep a VM from starting.
    """
    own = [drive for drive in vm.config.drives if f"vm-{vm.vmid}-" in drive.volume and ":" in drive.volume]
    needed = sorted({_storage(drive) for drive in own if drive not in vm.config.unused_drives})
    gone = next((storage for storage in needed if _is_gone(pve, vm, storage)), None)
    if gone is None:
        return None
    drives = [drive for drive in own if _storage(drive) == gone]
    slots = ", ".join(drive.key for drive in drives)
    what = f"it has disks on the storage {gone} ({slots}), and Proxmox has no storage of that name any more"
    disks = [drive for drive in drives if not drive.is_cdrom and drive not in vm.config.unused_drives]
    if not disks and (system := vm.config.system_drive):  # Proxmox fills a new cloud-init drive at the next start
        new = {drive.key: f"{_storage(system)}:cloudinit" for drive in drives if drive.is_cdrom}
        return Problem(what, "", _setting(vm, new))
    for storage, held in _other_disks(pve, vm).items():
        found = [drive for drive in drives if drive.volume.replace(f"{gone}:", f"{storage}:", 1) in held]
        if all(disk in found for disk in disks):
            texts = {drive.key: vm.config.values[drive.key].replace(f"{gone}:", f"{storage}:", 1) for drive in found}
            cure = f"if {gone} is called {storage} now, {_setting(vm, texts)}"
            return Problem(what, f"{storage} has disks of the same names", cure)
    delete = command(f"delete-vm {vm.node} {vm.vmid} --force")
    cure = f"add {gone} again (Datacenter > Storage); if these disks are lost for good: {delete}, then run again"
    return Problem(what, "", cure)


def _storage(drive: Drive) -> str:
    return drive.volume.partition(":")[0]


def _is_gone(pve: Proxmox, vm: VmFacts, storage: str) -> bool:
    try:
        pve.disks_of_vm(vm.node, storage, vm.vmid)
    except HomelabError as error:
        return is_unknown_storage(error)
    return False


def _other_disks(pve: Proxmox, vm: VmFacts) -> dict[str, set[str]]:
    """By storage, as far as they can be read: the volumes with the VM's number that its config does not name."""
    named = {drive.volume for drive in vm.config.drives}
    found = {}
    with suppress(HomelabError):
        for storage in pve.storages(vm.node):
            if "images" in storage.content and storage.is_active:
                rows = pve.disks_of_vm(vm.node, storage.name, vm.vmid) or ()
                found[storage.name] = {row.volume for row in rows} - named
    return found


def _setting(vm: VmFacts, values: Mapping[str, str]) -> str:
    words = [word for key, text in values.items() for word in (f"--{key}", text)]
    return f"on {vm.node}, while the VM is off: qm set {vm.vmid} {join(words)}"
