"""Brings what people have on a VM's system along to another one: mounts, and files below /home."""

from __future__ import annotations

from homelab.context import Context
from homelab.data_disk import is_in_use
from homelab.errors import HomelabError, Interrupted
from homelab.k3s_manager import K3sManager
from homelab.model import (
    NodePlan,
    Outcome,
    VmFacts,
)
from homelab.state import notes
from homelab.ubuntu.login import Guests
from homelab.vm_manager.host_paths import is_answering, note_only_copy


def save(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """Have a system that is about to be replaced copy its fstab and /home, also one that makes no copies yet.

    If that fails, the report tells from when the last copy is.
    """
    from homelab.k3s_manager.member_data.belongings_copy import save as save_copy
    from homelab.k3s_manager.member_data.mounting import mount_data

    vm = plan.facts.found
    if not is_in_use(vm.config) or not is_answering(context, k3s, vm):
        return
    try:
        save_copy(Guests(context, mount_data, is_read_only=True).login(plan.config, vm))
    except Interrupted:
        raise
    except HomelabError as error:
        context.report.progress(f"{plan.config.vm_name}: its /home cannot be copied first: {error}")


def told(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """What has come along to the VM's other system and what has not; nothing unless it has just got one."""
    rebuild = notes.read(vm.config).rebuild
    if rebuild is None or not plan.is_write or not (rebuild.is_new or is_in_use(vm.config)):
        return ()
    from homelab.k3s_manager.member_data.belongings_restore import left_on_unused_disk, outcomes, restored_in

    result = restored_in(k3s.guests.login(plan.config, vm))
    if result.left_out and not rebuild.is_lost:
        note_only_copy(context.pve, vm, rebuild.volume)
    if rebuild.copies_data:
        return (*outcomes(plan, result, has_old_disk=False), *left_on_unused_disk(plan, result, rebuild.volume))
    return tuple(
        outcomes(plan, result, has_old_disk=notes.read(vm.config).previous_system is not None and not rebuild.is_lost)
    )
