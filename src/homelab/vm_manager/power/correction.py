"""Restarts a VM that is not in service yet with its corrected settings. All of its disks stay as they are."""

from homelab.context import Context
from homelab.errors import or_none
from homelab.guest.new_os.cloud_init import keep_os_settings
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.k3s_manager import K3sManager
from homelab.model import NodePlan, VmFacts
from homelab.planning.disruption.disruptions import describe_step
from homelab.planning.disruption.hazards import Effect
from homelab.planning.first_attempt import has_never_answered
from homelab.vm_manager.applied import record_applied
from homelab.vm_manager.power import switch, vm_values


def apply_corrections(context: Context, k3s: K3sManager, node: NodePlan) -> VmFacts:
    """Shut the VM down, write its `corrections`, and return it while it is off. Raises Failed.

    Nothing is rolled back, because the previous settings have not worked either.
    """
    pve = context.pve
    values = {key: text for change in node.corrections if change.vm_edit for key, text in change.vm_edit.values.items()}
    vm = pve.vm(node.facts.found.node, node.facts.found.vmid)
    vm_values.require_same_disks(node.facts.found, vm, values)

    is_on = vm.status.status != "stopped"
    step = describe_step(Effect.RESTART if is_on else Effect.START, node)
    Checkpoint(context, k3s).require(step._replace(vm=vm, values=values))

    if is_on:
        has_answered = not has_never_answered(vm.config)
        if has_answered and vm.is_running:  # otherwise cloud-init would replace the host key that homelab knows
            or_none(lambda: keep_os_settings(k3s.guests.connect_once(node.config, vm)))
        context.interruption.check()
        pve.require_quorum(vm.node)
        switch.shut_down(context, k3s, node.config, vm, logs_in=has_answered)

    vm = pve.vm(vm.node, vm.vmid)
    vm_values.write_values(pve, vm, vm_values.with_spare_disks(pve, vm, values))
    record_applied(context, node, [change.env_value_name for change in node.corrections if change.env_value_name])
    return pve.vm(vm.node, vm.vmid)
