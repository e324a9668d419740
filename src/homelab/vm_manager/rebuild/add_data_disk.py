"""Brings the k3s data of a VM that has one disk to a data disk."""

from __future__ import annotations

from math import ceil

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.data_disk.migrate import Mover, check_folders, used_bytes
from homelab.k3s_manager.preflight import check_data_folder
from homelab.model import GIB, NodePlan, Outcome, Status, StorageState, VmFacts
from homelab.planning import data_disk
from homelab.state import vm_notes
from homelab.vm_manager import power
from homelab.vm_manager.preflight.storage import check_space, is_thin, takes_disks
from homelab.vm_manager.provision import note_new_disk

ROOM_TO_GROW = 1.3
"""How much larger than the present data the disk is at least."""
LEAST_FREE_BYTES = 2 * GIB
"""On a storage where the disk takes only what is written."""


def move_to_data_disk(context: Context, k3s: K3sManager, node: NodePlan) -> Outcome:
    """Give the VM a data disk and bring its k3s data there. Raises HomelabError.

    The VM goes on meanwhile, with one short stop of k3s, unless it sees the disk only after a restart.
    """
    size_bytes = size_of_data(k3s, node)
    vm = with_data_disk(context, node, size_bytes)
    if data_disk.drive_of(context.pve.vm_config(vm.node, vm.vmid, is_current=True)) is None:
        vm = _restarted(context, k3s, node, vm)
    k3s.data_disks.mount_again(node.config, vm)  # it may have been restarted
    Mover(
        k3s.data_disks.ensure_mounted(node.config, vm), node.facts.vm_title, context.clock, context.report.progress
    ).move(size_bytes)
    k3s.data_disks.mount_again(node.config, vm)
    what = f"{node.facts.vm_title} has its k3s data on a disk of its own"
    left = "what was copied stays on the system disk, until the VM gets a new one"
    return Outcome(node.name, Status.CHANGED, what, left)


def size_of_data(k3s: K3sManager, node: NodePlan) -> int:
    """In bytes, what a VM that runs would have on a data disk. Raises HomelabError, also if it cannot be there."""
    if k3s.servers.config.is_join_wanted:
        check_data_folder(node.config.vm_name, k3s.servers.node(node.config.vm_name))
    shell = k3s.data_disks.ensure_mounted(node.config, node.facts.found)
    check_folders(shell, node.facts.vm_title)
    return used_bytes(shell)


def check_room_with_new_system(context: Context, k3s: K3sManager, node: NodePlan) -> None:
    """Raise NodeFailed unless the storage takes both the copy of the VM's k3s data and a new system disk after it."""
    vm = node.facts.found
    pve = context.pve
    if data_disk.drive_of(vm.config) is None:  # else an earlier run has begun to copy
        used_bytes = size_of_data(k3s, node)
        size_gib = _size_gib(node, used_bytes)
        storage = _storage(
            pve,
            node,
            node.config.disk_storage,
            size_gib,
            used_bytes,
            f"set {node.config.key('IMG_STORAGE')} to another",
        )
        data_bytes = used_bytes if is_thin(pve, vm.node, storage) else size_gib * GIB
        check_space(pve, node.config, storage, rebuilt=vm, data_bytes=data_bytes)


def _size_gib(node: NodePlan, used_bytes: int) -> int:
    return max(data_disk.shared(node.config.disk_bytes).data_gib, ceil(used_bytes * ROOM_TO_GROW / GIB))


def with_data_disk(context: Context, node: NodePlan, used_bytes: int) -> VmFacts:
    """Add a data disk if the VM has none.

    Its notes say first that the disk is empty: otherwise k3s would be thought to be on it.
    """
    vm = node.facts.found
    pve = context.pve
    config = pve.vm_config(vm.node, vm.vmid)
    if data_disk.drive_of(config) is None:
        size_gib = _size_gib(node, used_bytes)
        name = context.config.request.data_storage or node.config.disk_storage
        storage = _storage(pve, node, name, size_gib, used_bytes, "name another with --storage").name
        config = vm_notes.save(pve, vm, vm_notes.read(config)._replace(data_disk=None, is_data_disk_new=True)).config
        note_new_disk(pve, context.journal, vm.node, vm.vmid, storage)
        slot = data_disk.free_slot(config)
        config = pve.add_disk(vm.node, vm.vmid, slot, f"{storage}:{size_gib},{data_disk.options_in(config)}")
    return vm._replace(config=config)


def _restarted(context: Context, k3s: K3sManager, node: NodePlan, vm: VmFacts) -> VmFacts:
    """So that the VM sees a disk that Proxmox could not plug in while it ran."""
    pve = context.pve
    pve.wait_for_backup(vm.node, vm.vmid)
    context.report.progress(f"{node.name}: restarting {node.facts.vm_title}, so that it sees its data disk")
    with k3s.changes.paused(vm.config.uuid, is_running=True):
        power.stop_k3s(context, k3s, node)
        pve.shut_down_vm(vm.node, vm.vmid)
        pve.start_vm(vm.node, vm.vmid, timeout_s=context.config.guest.start_timeout_s)
    return vm._replace(status=pve.vm_status(vm.node, vm.vmid), config=pve.vm_config(vm.node, vm.vmid))


def _storage(pve: Proxmox, node: NodePlan, name: str, size_gib: int, used_bytes: int, other_way: str) -> StorageState:
    """The storage of this name; raises NodeFailed if it cannot take the disk. `other_way` is how to choose another."""
    listed = pve.storages(node.facts.found.node)
    there = {one.name: one for one in listed if takes_disks(one)}
    storage = there.get(name)
    others = ", ".join(sorted(there.keys() - {name})) or "none"
    cure = f"{other_way}; others there: {others}"
    title = f"{node.facts.vm_title} gets no data disk"
    if storage is None:
        may_be_hidden = all(one.name != name for one in listed) and not pve.uses_ssh(node.facts.found.node)
        hidden = f", or the API token lacks Datastore.AllocateSpace on /storage/{name}" if may_be_hidden else ""
        raise NodeFailed(title, f"{name} takes no disks of VMs there{hidden}", cure)
    written_first = int(used_bytes * ROOM_TO_GROW) + LEAST_FREE_BYTES
    needed = written_first if is_thin(pve, node.facts.found.node, storage) else size_gib * GIB
    if storage.free_bytes < needed:
        why = f"{needed / GIB:.1f} GiB are needed on {name}, {storage.free_bytes / GIB:.1f} GiB are free"
        raise NodeFailed(title, why, f"free some space on it, or {cure}")
    return storage
