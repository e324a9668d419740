"""A VM's new system reads the disk of the old one, which cannot hand over what k3s and its pods have there.

A VM that starts with both disks may boot the old system. So the copy counts only once the old disk is out again, and
a run that finds it in the VM switches that off, takes it out, and copies anew.
"""

from __future__ import annotations

from collections.abc import Sequence

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import NodeFailed, Refused, TaskFailed
from homelab.guest.fstab import SYSTEM_ID
from homelab.guest.mounts import mounted_devices
from homelab.guest.paths import is_below
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.data_disk import old_disk
from homelab.k3s_manager.data_disk.host_paths import lacking_room
from homelab.k3s_manager.data_disk.migrate import Mover
from homelab.model import NodePlan, Rebuild, VmFacts, VmRecord
from homelab.planning import data_disk
from homelab.state import vm_notes
from homelab.vm_manager.rebuild.add_data_disk import with_data_disk
from homelab.vm_manager.rebuild.host_paths import accept_loss, unmoved_folders
from homelab.vm_manager.rebuild.single_disk import check_unattended

OPTIONS = f"serial={old_disk.SERIAL},backup=0,replicate=0"
UNPLUG_TRIES = 3
"""If the guest does not let go of the disk's controller within 15 s, Proxmox fails; the next try works without it."""


def copy_member(context: Context, k3s: K3sManager, node: NodePlan, rebuild: Rebuild) -> VmFacts:
    """Fill a data disk from the old system disk, unless that is done; returns the VM as it is then.

    The VM of `node` runs its new system. Raises HomelabError.
    """
    vm = node.facts.found
    pve = context.pve
    say = context.report.progress
    k3s.guests.forget(vm)
    shell = k3s.data_disks.mount_for_copy(node.config, vm)
    if data_disk.drive_of(vm.config) and old_disk.is_copied(shell):
        return vm._replace(config=pve.vm_config(vm.node, vm.vmid))
    say(f"{node.name}: reading the k3s data of {node.facts.vm_title} from its old disk")
    host_paths = _folders_of_pods(k3s, vm)
    _plug_in(pve, vm, rebuild.volume)
    old_disk.mount(shell)
    found = old_disk.contents(shell, host_paths)
    check_unattended(context, node, found.size_bytes)
    vm = with_data_disk(context, node, found.size_bytes)
    k3s.data_disks.mount_for_copy(node.config, vm)  # which formats and mounts it
    old_disk.copy(shell, Mover(shell, vm.title, context.clock, say), found, context.clock.now(), node.facts.past.image)
    old_disk.unmount(shell)
    _unplug(pve, vm, rebuild)
    vm = _note_use(context, vm, found)
    old_disk.complete(shell)
    if host_paths is None:
        copied = ", ".join((*found.folders, *found.host_paths))
        context.report.warn(
            f"{node.config.vm_name}: k3s could not tell which folders its pods use; {copied} and /home came along, "
            f"and what they have elsewhere, as below /var or /etc, is only on {rebuild.volume}"
        )
    return vm


def copy_folders(context: Context, k3s: K3sManager, node: NodePlan, rebuild: Rebuild) -> VmFacts:
    """For a VM with a data disk: copy folders of pods, /home and the mounts there; returns the VM as it is then.

    The VM of `node` runs its new system. If the copy fails, the rebuild goes on with what the data disk has, unless
    pods would lack a folder that is known, or was seen on the disk. Raises HomelabError.
    """
    vm = node.facts.found
    pve = context.pve
    name = node.config.vm_name
    k3s.guests.forget(vm)
    shell = k3s.data_disks.mount_for_copy(node.config, vm)
    context.report.progress(f"{node.name}: reading the old disk of {node.facts.vm_title}")
    host_paths = _folders_of_pods(k3s, vm)
    found = None
    needed: Sequence[str] = unmoved_folders(k3s, vm)
    try:
        _plug_in(pve, vm, rebuild.volume)
        old_disk.mount(shell, SYSTEM_ID)
        seen = old_disk.contents_beside_data_disk(shell, host_paths, vm_notes.read(vm.config).host_paths)
        needed = seen.host_paths
        check_unattended(context, node, seen.size_bytes)
        if needed and (why := next(lacking_room(shell, seen.size_bytes), "")):
            raise NodeFailed("they cannot move to its data disk", why, "make room there")
        mover = Mover(shell, vm.title, context.clock, context.report.progress)
        old_disk.copy(shell, mover, seen, context.clock.now(), node.facts.past.image)
        found = seen
        k3s.risks.dismiss(vm, [path for path in host_paths or () if not is_below(path, seen.host_paths)])
    except (NodeFailed, Refused, TaskFailed) as error:
        if needed:
            accept_loss(context, node, needed, error)
        else:
            context.report.warn(f"{name}: its old disk is not read: {error}")
    if old_disk.OLD in mounted_devices(shell):
        old_disk.unmount(shell)
    if _slots(pve, vm, rebuild):
        _unplug(pve, vm, rebuild)
    if found:
        old_disk.complete(shell)
    record = _with_contents(vm_notes.load(pve, vm), found) if found else vm_notes.load(pve, vm)
    return vm_notes.save(
        pve, vm, record._replace(rebuild=record.rebuild and record.rebuild._replace(copies_folders=False))
    )


def _folders_of_pods(k3s: K3sManager, vm: VmFacts) -> tuple[str, ...] | None:
    """The VM's folders that pods use, beside those of k3s; None if the cluster cannot tell."""
    cluster = k3s.observe()
    is_told = cluster.is_known and k3s.risks.of_new_system(vm, cluster).data is not None
    return k3s.risks.folders_to_move(vm) if is_told else None


def _plug_in(pve: Proxmox, vm: VmFacts, volume: str) -> None:
    config = pve.vm_config(vm.node, vm.vmid)
    slot = [slot for slot in data_disk.SLOTS if slot not in config.values][1]  # the first is for the data disk
    pve.add_disk(vm.node, vm.vmid, slot, f"{volume},{OPTIONS}")
    if not pve.vm_config(vm.node, vm.vmid, is_current=True).volume(slot):
        cure = f"see why, on {vm.node}: qm config {vm.vmid}"
        raise NodeFailed("its old disk cannot be plugged in while it runs", "Proxmox waits for its next start", cure)


def _unplug(pve: Proxmox, vm: VmFacts, rebuild: Rebuild) -> None:
    why = "Proxmox waits for the VM to stop"
    for _ in range(UNPLUG_TRIES):
        try:
            pve.set_vm(vm.node, vm.vmid, {}, delete=_slots(pve, vm, rebuild))
        except (Refused, TaskFailed) as error:
            why = str(error)
        if not _slots(pve, vm, rebuild):
            return
    raise NodeFailed("its old disk cannot be unplugged", why, "run again")


def take_out(pve: Proxmox, vm: VmFacts, rebuild: Rebuild) -> None:
    """If the old disk is in the VM beside the new one, switch the VM off and take it out. Raises HomelabError."""
    if _slots(pve, vm, rebuild):
        pve.shut_down_vm(vm.node, vm.vmid)
        if slots := _slots(pve, vm, rebuild):
            pve.set_vm(vm.node, vm.vmid, {}, delete=slots)


def _slots(pve: Proxmox, vm: VmFacts, rebuild: Rebuild) -> list[str]:
    """Where the old disk is plugged in to be read, now or from the next start on."""
    configs = (pve.vm_config(vm.node, vm.vmid, is_current=is_current) for is_current in (True, False))
    drives = (drive for config in configs for drive in config.drives if drive not in config.unused_drives)
    return sorted({drive.key for drive in drives if drive.volume == rebuild.volume and drive.key != rebuild.drive})


def _note_use(context: Context, vm: VmFacts, found: old_disk.Contents) -> VmFacts:
    """From now on the old system does not come back: its k3s data is about to be older than that on the data disk."""
    record = data_disk.with_use_noted(vm_notes.load(context.pve, vm), context.clock.now())
    return vm_notes.save(context.pve, vm, _with_contents(record, found))


def _with_contents(record: VmRecord, found: old_disk.Contents) -> VmRecord:
    rebuild = record.rebuild and record.rebuild._replace(host_key=" ".join(found.host_key.split()[:2]))
    return record._replace(rebuild=rebuild, host_paths=record.host_paths.union(found.host_paths))
