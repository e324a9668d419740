"""Shows the surviving copies of the VMs whose host has been offline for a while."""

from collections.abc import Iterator

from homelab.cli.commands.status.causes import Cause
from homelab.context import Context
from homelab.context.vm_inventory import read_inventory
from homelab.errors import HomelabError
from homelab.model import Plan
from homelab.state import abandoned_vms
from homelab.vm_manager.copy_recovery import CopyRecovery, Removal, has_etcd_peers
from homelab.vm_manager.lost_vms import read_lost_vm


def describe_copies(context: Context, plan: Plan) -> Iterator[Cause]:
    """Yield each copy of a VM that has no replacement yet. This sends no request while all hosts are online."""
    missing = {
        vm.config.vm_name for vm in plan.nodes if vm.config.is_enabled and not (vm.facts.vm or vm.facts.may_be_off)
    }
    if not (missing and any(context.is_offline(row.node) for row in context.pve.listed_vms)):
        return
    inventory = read_inventory(context.pve)
    given_up = {record.vmid: record.name for record in abandoned_vms.load(context.state_dir)}
    for row in inventory.rows:
        name = given_up.get(row.vmid) if row.is_abandoned else row.name.lower()
        may_return = row.is_ha_resource or (row.has_statistics and not row.is_abandoned)
        if name not in missing or may_return or not context.is_offline(row.node):
            continue
        try:
            vm = read_lost_vm(context, row)
        except HomelabError as error:
            yield Cause(f"{name} may have a replica or a Proxmox backup, which could not be checked: {error}")
            continue
        recovery = CopyRecovery(context, vm, inventory, has_etcd_peers(vm, plan.k3s, inventory))
        for hint in recovery.list_hints(Removal.DONE if row.is_abandoned else Removal.NOT_BEGUN):
            text, _, steps = hint.partition("\n")
            yield Cause(text, steps)
