"""Moves a VM's k3s data to a separate disk while the VM keeps running."""

from functools import partial

from homelab.context import Context
from homelab.health_checker import VMHealthChecker
from homelab.health_checker import vm_backup_status as backup_status
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.preflight import measure_data_bytes
from homelab.model import NodePlan
from homelab.operations import runner
from homelab.operations.rebuild.pass_preview import preview_pass
from homelab.operations.runner import Procedure
from homelab.phases import make_plan, reconcile
from homelab.planning.specification.data_disk import find_data_drive, uses_data_disk
from homelab.vm_manager.rebuild.add_data_disk import choose_storage

DOWNTIME = "The apps in this VM will be down for about a minute after the copy"
ROLLBACK = "If the copy fails, k3s keeps using its data on the OS disk"


def move_to_data_disk(context: Context) -> int:
    """Move the k3s data of the VM that the request names, and return the exit code."""
    return runner.run(context, "data-disk", partial(_plan_move, context))


def _plan_move(context: Context) -> Procedure:
    nodes = VMHealthChecker(context, K3sManager(context)).observe().nodes
    named_vms = [node.vm for node in nodes if node.vm and node.config.number in context.config.request.vms]
    # Only a running VM that does not use a data disk yet has any downtime.
    vms = [vm for vm in named_vms if vm.is_running and not uses_data_disk(vm.config)]
    plan = [backup_status.describe_downtime(context, vms, DOWNTIME, ROLLBACK)] if vms else []
    return Procedure(partial(reconcile, context), plan, preview=partial(_preview, context), protects_itself=True)


def _preview(context: Context) -> int:
    k3s = K3sManager(context)

    def check(node: NodePlan) -> None:
        used_bytes = measure_data_bytes(k3s, node)
        if find_data_drive(node.facts.found.config) is None:
            choose_storage(context, node, used_bytes)

    return preview_pass(context, make_plan(context, k3s), check)
