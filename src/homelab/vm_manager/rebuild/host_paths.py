"""Preserves the host paths that hold workload data when a VM gets another OS."""

from __future__ import annotations

from collections.abc import Sequence

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, NodeFailed
from homelab.guest.paths import is_below
from homelab.guest.qemu_agent import does_agent_answer
from homelab.guest.user_data.restore import missing_mounts
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.data_disk.host_paths import bring_to_data_disk
from homelab.k3s_manager.data_disk.migrate import Mover
from homelab.model import (
    NodePlan,
    Outcome,
    Status,
    VmFacts,
)
from homelab.planning.data_disk import FOLDERS, is_in_use
from homelab.planning.guards import consent_to_replace
from homelab.state import vm_notes


def hand_over(context: Context, k3s: K3sManager, plan: NodePlan, *, may_read_old_disk: bool) -> bool:
    """Have the old system move the folders of pods to the data disk. Returns whether the new one has to read its disk.

    It has to if the old one does not answer and has such folders, or has no hourly job that scans it; and if the
    cluster cannot tell which folders its pods use. Raises NodeFailed.
    """
    vm = plan.facts.found
    is_untold = k3s.last_facts.problem is not None
    if not may_read_old_disk or (vm.is_running and is_answering(context, k3s, vm)):
        _move_host_paths(context, k3s, plan)
        return may_read_old_disk and is_untold
    return is_untold or not vm_notes.read(vm.config).has_hourly_job or bool(unmoved_folders(k3s, vm))


def unmoved_folders(k3s: K3sManager, vm: VmFacts) -> list[str]:
    """The folders of pods that the cluster has named in this run, and that are not known to be on the data disk."""
    moved = vm_notes.read(vm.config).host_paths
    return [folder for folder in k3s.risks.folders_to_move(vm) if not is_below(folder, moved)]


def leave_folders(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """For the way back to a system that has files of its own in the folders of pods: none is mounted over them."""
    vm = plan.facts.found
    if (drive := vm.config.system_drive) and (left := unmoved_folders(k3s, vm)):
        note_only_copy(context.pve, vm, drive.volume)
        context.report.warn(f"{vm.config.name}: pods get {', '.join(left)} as the earlier system has it")


def is_answering(context: Context, k3s: K3sManager, vm: VmFacts) -> bool:
    return k3s.last_facts.has_ready(vm) or does_agent_answer(context.pve, vm)


def _move_host_paths(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """Bring the folders that `Risks.of_new_system` has left out to the data disk, and note them in the VM.

    Raises NodeFailed if that cannot be done, unless their loss is allowed.
    """
    vm = plan.facts.found
    pve = context.pve
    folders = k3s.risks.folders_to_move(vm)
    noted = vm_notes.read(vm.config).host_paths
    if not is_in_use(vm.config):  # without a data disk, the guards count them as lost
        return
    if not (folders or noted & k3s.risks.dismissed(vm)):
        return
    try:
        shell = k3s.data_disks.ensure_mounted(plan.config, vm)
        mover = Mover(shell, vm.title, context.clock, context.report.progress)
        moved = bring_to_data_disk(shell, mover, folders, sorted(noted))
        k3s.risks.dismiss(vm, moved.dismissed)
        record = vm_notes.load(pve, vm)
        # A path that is both noted and dismissed hid a mount of the user, and the login has removed it from fstab.
        host_paths = record.host_paths.difference(k3s.risks.dismissed(vm)).union(moved.on_data_disk)
        vm_notes.save(pve, vm, record._replace(host_paths=host_paths))
    except Interrupted:
        raise
    except HomelabError as error:
        accept_loss(context, plan, folders, error)


def accept_loss(context: Context, plan: NodePlan, folders: Sequence[str], error: HomelabError) -> None:
    """Raise NodeFailed for folders of pods that cannot come along, unless their loss is allowed."""
    why = f"pods have files in {', '.join(folders)}: {error}"
    name = plan.config.vm_name
    if not context.config.request.for_vm(plan.config.number).allow_data_loss:
        consent = f"to accept the loss: {consent_to_replace(name)}"
        raise NodeFailed(plan.facts.vm_title, why, f"{error.cure or 'run again'}; or, {consent}") from error
    context.report.warn(f"{name} loses data, as allowed: {why}")


def check_mounts_of_pods(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> None:
    """Raise NodeFailed if pods would start on empty folders in a new system, unless that is allowed."""
    rebuild = vm_notes.read(vm.config).rebuild
    name = plan.config.vm_name
    if not (rebuild and rebuild.is_new) or context.config.request.for_vm(plan.config.number).allow_data_loss:
        return
    shell = k3s.data_disks.ensure_mounted(plan.config, vm)
    if missing := missing_mounts(shell, (*FOLDERS, *k3s.risks.mounted_paths(vm))):
        consent = consent_to_replace(name)
        raise NodeFailed(
            "pods would start without their files",
            "; ".join(f"{place} is not mounted: {why}" for place, why in missing.items()),
            "see that the disk or share is there, that CLOUD_PACKAGES has what mounts it (such as cifs-utils), and "
            f"that its credentials file exists; then run again; or, to do without it: {consent}",
        )


def folders_left_behind(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """The folders that pods lack in a new system, if the cluster could not name them while its only server was off."""
    rebuild = vm_notes.read(vm.config).rebuild
    if not (plan.is_write and rebuild and rebuild.is_new) or rebuild.copies_data or rebuild.is_lost:
        return ()
    k3s.risks.of_new_system(vm, k3s.observe())
    left = unmoved_folders(k3s, vm)
    if not left:
        return ()
    note_only_copy(context.pve, vm, rebuild.volume)
    what = f"{vm.title} has left {', '.join(left)} on {rebuild.volume}, unless that is a mount"
    cure = f"to read that in another VM, on {vm.node}: qm disk move {vm.vmid} unusedN --target-vmid OTHER"
    return (Outcome(plan.name, Status.SKIPPED, what, "k3s could not tell in time that pods use it", cure),)


def note_only_copy(pve: Proxmox, vm: VmFacts, volume: str) -> None:
    """Write to the VM's notes that the disk of an old system has files that the present one lacks."""
    record = vm_notes.load(pve, vm)
    others = record.only_copies & {old.volume for old in record.old_systems}
    vm_notes.save(pve, vm, record._replace(only_copies=others | {volume}))
