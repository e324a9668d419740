"""Moves a VM's k3s data to a separate disk while the VM keeps running."""

from homelab.context import Context
from homelab.main import Managers
from homelab.operations import backup_status
from homelab.operations.run import run_workflow
from homelab.planning.data_disk import is_in_use


def move_to_data_disk(context: Context) -> int:
    nodes = Managers.create(context).health.observe().nodes
    named_vms = [node.vm for node in nodes if node.vm and node.config.number in context.config.request.vms]
    if vms := [vm for vm in named_vms if vm.is_running and not is_in_use(vm.config)]:
        downtime = "The apps in this VM will be down for about a minute after the copy"
        backup_status.announce_downtime(
            context, vms, downtime, "if the copy fails, k3s keeps using its data on the OS disk"
        )
    return run_workflow(context)
