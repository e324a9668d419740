"""Detects VM disks on a storage that Proxmox no longer has, and looks for that storage under a new name."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from shlex import join

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import is_unknown_storage
from homelab.context import Context
from homelab.errors import Failed, Problem, join_hints, run_hint
from homelab.model import NodeFacts, Severity, VmFacts
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.advice.vm_definition import format_setting_aside
from homelab.planning.specification.data_disk import find_data_drive
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool


def find_vms_without_storage(context: Context, running: Iterable[NodeFacts]) -> list[HealthFinding]:
    """Return a finding for each running VM that would not start again. A stopped VM's verdict says so instead."""

    def check(node: NodeFacts) -> HealthFinding | None:
        problem = find_missing_storage(context.pve, node.found)
        if problem is None:
            return None
        problem = problem._replace(what=f"{node.vm_title} would not start again: {problem.what}")
        return HealthFinding(HealthKind.STORAGE_MISSING, node.config.vm_name, Severity.ERROR, problem, label=node.label)

    listed = {storage.name for storage in context.result.storages}
    doubtful = [node for node in running if node.found.config.needed_storages - listed]
    with ThreadPool() as pool:
        return [finding for finding in pool.map(check, doubtful) if finding]


def find_missing_storage(pve: Proxmox, vm: VmFacts) -> Problem | None:
    """Return why the VM cannot start if one of its storages was renamed or removed.

    Return None unless Proxmox itself reports the storage as unknown. Unused disks do not prevent a start.
    """
    vm_drives = [drive for drive in vm.config.drives if f"vm-{vm.vmid}-" in drive.volume and ":" in drive.volume]
    needed = sorted({drive.storage for drive in vm_drives if not drive.is_unused})
    missing = next((storage for storage in needed if _is_gone(pve, vm, storage)), None)
    if missing is None:
        return None

    drives = [drive for drive in vm_drives if drive.storage == missing]
    slots = ", ".join(drive.key for drive in drives)
    what = f"it has disks ({slots}) on storage {missing}, which no longer exists in Proxmox"

    disks = [drive for drive in drives if drive in vm.config.attached_disks]
    if not disks and (system := vm.config.system_drive):  # Proxmox fills a new cloud-init drive at the next start
        cloud_init_drives = {drive.key: f"{system.storage}:cloudinit" for drive in drives if drive.is_cdrom}
        return Problem(what, "", _qm_set_hint(vm, cloud_init_drives))

    # A storage that has all of these disks under the same names is probably the missing one, renamed.
    for storage, volumes in _unreferenced_volumes(pve, vm).items():
        matching = [drive for drive in drives if drive.volume.replace(f"{missing}:", f"{storage}:", 1) in volumes]
        if all(disk in matching for disk in disks):
            settings = {
                drive.key: vm.config.values[drive.key].replace(f"{missing}:", f"{storage}:", 1) for drive in matching
            }
            cure = f"If {missing} was renamed to {storage}, update the disks of the VM. {_qm_set_hint(vm, settings)}"
            return Problem(what, f"storage {storage} has disks with the same names", cure)

    if vm.config.system_drive in disks or find_data_drive(vm.config) in disks:
        text = (
            f"If the disks are permanently lost, set the stopped VM aside, which keeps its other disks. On {vm.node}:"
        )
        aside = run_hint(text, format_setting_aside(vm.node, vm.vmid, vm.config.name))
        last_resort = join_hints(aside, run_hint("Then see how to bring it back:", command("status")))
    else:
        detach = _qm_set_hint(vm, {"delete": ",".join(disk.key for disk in disks)})
        last_resort = f"If the disks are permanently lost, detach them. {detach}"
    return Problem(what, "", join_hints(f"Add storage {missing} again under Datacenter > Storage.", last_resort))


def _is_gone(pve: Proxmox, vm: VmFacts, storage: str) -> bool:
    try:
        pve.list_vm_disks(vm.node, storage, vm.vmid)
    except Failed as error:
        return is_unknown_storage(error)
    return False


def _unreferenced_volumes(pve: Proxmox, vm: VmFacts) -> dict[str, set[str]]:
    """Return, for each readable storage, the volumes with the VM's VMID that its config does not list."""
    referenced = {drive.volume for drive in vm.config.drives}
    by_storage = {}
    with suppress(Failed):
        for storage in pve.storages(vm.node):
            if "images" in storage.content and storage.is_active:
                rows = pve.list_vm_disks(vm.node, storage.name, vm.vmid) or ()
                by_storage[storage.name] = {row.volume for row in rows} - referenced
    return by_storage


def _qm_set_hint(vm: VmFacts, values: Mapping[str, str]) -> str:
    argv = [arg for key, text in values.items() for arg in (f"--{key}", text)]
    return run_hint(f"While the VM is stopped, run this on {vm.node}:", f"qm set {vm.vmid} {join(argv)}")
