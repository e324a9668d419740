"""Brings what people have on a VM's system along to another one: folders of pods, mounts, and files below /home."""

from __future__ import annotations

from homelab.context import Context
from homelab.data_disk import FOLDERS, is_in_use
from homelab.errors import HomelabError, Interrupted, NodeFailed
from homelab.k3s_manager import K3sManager, vm_notes
from homelab.model import (
    NodePlan,
    Outcome,
    Status,
    VmFacts,
)
from homelab.program import command
from homelab.state import notes
from homelab.ubuntu.agent import does_agent_answer
from homelab.ubuntu.login import Guests


def move_host_paths(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """Bring the folders that `Risks.of_new_system` has left out to the data disk, and note them in the VM.

    Raises NodeFailed if that cannot be done, unless their loss is allowed.
    """
    from homelab.k3s_manager.member_data.host_paths import bring_to_data_disk
    from homelab.k3s_manager.member_data.moving import Mover

    vm, pve = plan.facts.found, context.pve
    folders = k3s.risks.folders_to_move(vm)
    if not (folders and is_in_use(vm.config)):  # without a data disk, the guards count them as lost
        return
    try:
        shell = k3s.guests.login(plan.config, vm)
        mover = Mover(shell, vm.title, context.clock, context.report.progress)
        if moved := bring_to_data_disk(shell, mover, folders, sorted(notes.read(vm.config).host_paths)):
            record = notes.load(pve, vm)
            notes.save(pve, vm, record._replace(host_paths=record.host_paths.union(moved)))
    except Interrupted:
        raise
    except HomelabError as error:
        why, name = f"pods have files in {', '.join(folders)}: {error}", plan.config.vm_name
        if plan.config.number not in context.config.request.data_loss:
            consent = f"to accept the loss: {command(f'--replace {name} --allow-data-loss {name}')}"
            raise NodeFailed(vm.title, why, f"{error.cure or 'run again'}; or, {consent}") from error
        context.report.warn(f"{name} loses data, as allowed: {why}")


def save(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """Have a system that is about to be replaced copy its fstab and /home, also one that makes no copies yet.

    If that fails, the report tells from when the last copy is.
    """
    from homelab.k3s_manager.member_data.belongings_copy import save as save_copy
    from homelab.k3s_manager.member_data.mounting import mount_data

    vm = plan.facts.found
    if not is_in_use(vm.config) or not (k3s.last_facts.has_ready(vm) or does_agent_answer(context.pve, vm)):
        return
    try:
        save_copy(Guests(context, mount_data, is_read_only=True).login(plan.config, vm))
    except Interrupted:
        raise
    except HomelabError as error:
        context.report.progress(f"{plan.config.vm_name}: its /home cannot be copied first: {error}")


def check_mounts_of_pods(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> None:
    """Raise NodeFailed if pods would start on empty folders in a new system, unless that is allowed."""
    from homelab.k3s_manager.member_data.belongings_restore import missing_mounts

    rebuild, name = notes.read(vm.config).rebuild, plan.config.vm_name
    if not (rebuild and rebuild.is_new) or plan.config.number in context.config.request.data_loss:
        return
    shell = k3s.guests.login(plan.config, vm)
    if missing := missing_mounts(shell, (*FOLDERS, *k3s.risks.folders_to_move(vm))):
        consent = command(f"--replace {name} --allow-data-loss {name}")
        raise NodeFailed(
            "pods would start without their files",
            "; ".join(f"{place} is not mounted: {why}" for place, why in missing.items()),
            "see that the disk or share is there, that CLOUD_PACKAGES has what mounts it (such as cifs-utils), and "
            f"that its credentials lie below /home; then run again; or, to do without it: {consent}",
        )


def told(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """What has come along to the VM's other system and what has not; nothing unless it has just got one."""
    rebuild = notes.read(vm.config).rebuild
    if rebuild is None or not plan.is_write or not (rebuild.is_new or is_in_use(vm.config)):
        return ()
    from homelab.k3s_manager.member_data.belongings_restore import left_on_unused_disk, outcomes, restored_in

    result = restored_in(k3s.guests.login(plan.config, vm))
    if result.left_out and not rebuild.is_lost:
        vm_notes.note_only_copy(context.pve, vm, rebuild.volume)
    if rebuild.copies_data:
        return (*outcomes(plan, result, has_old_disk=False), *left_on_unused_disk(plan, result, rebuild.volume))
    return tuple(
        outcomes(plan, result, has_old_disk=notes.read(vm.config).previous_system is not None and not rebuild.is_lost)
    )


def folders_left_behind(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """The folders that pods lack in a new system, if the cluster could not name them while its only server was off."""
    record = notes.read(vm.config)
    rebuild = record.rebuild
    if not (plan.is_write and rebuild and rebuild.is_new) or rebuild.copies_data or rebuild.is_lost:
        return ()
    k3s.risks.of_new_system(vm, k3s.observe())
    left = [folder for folder in k3s.risks.folders_to_move(vm) if folder not in record.host_paths]
    if not left:
        return ()
    vm_notes.note_only_copy(context.pve, vm, rebuild.volume)
    what = f"{vm.title} has left {', '.join(left)} on {rebuild.volume}, unless that is a mount"
    cure = f"to read that in another VM, on {vm.node}: qm disk move {vm.vmid} unusedN --target-vmid OTHER"
    return (Outcome(plan.name, Status.SKIPPED, what, "k3s could not tell in time that pods use it", cure),)
