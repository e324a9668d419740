"""Shows the copies of the missing VMs before a restore, because only those contain the volumes. Read-only."""

import shlex
from collections.abc import Iterator, Sequence

from homelab.context import Context
from homelab.errors import Problem, join_hints, run_hint
from homelab.operations.restore.inventory import RestoreInventory
from homelab.planning.advice.vm_definition import is_cloud_init_volume
from homelab.recovery import deleted_vms
from homelab.recovery.deleted_vm_steps import DeletedVmRecovery
from homelab.recovery.deleted_vms import DeletedVm


def offer(context: Context, inventory: RestoreInventory) -> list[Problem]:
    """Print what is left of the missing VMs, and how to use it. Return the leftovers that prevent new VMs."""
    manifest = inventory.backup.manifest
    deleted = deleted_vms.find(context, (target.facts for target in inventory.targets if target.saved_vm), manifest)
    if not deleted:
        return []

    servers = {member.name for member in manifest.members if member.is_server}
    recovery = DeletedVmRecovery(context, deleted, servers)
    steps = recovery.describe_steps("Leave the VMs stopped and run this command again. They then keep their volumes.")
    context.report.say(recovery.summarize())
    context.report.say_cure(steps, indent="")

    blockers = list(_find_blockers(context, deleted))
    if steps and not blockers:
        context.report.say(
            "To combine the volumes with the cluster in this file, do not start a VM, and run this again."
        )
        context.report.say("Without those copies, this is the plan:")
    return blockers


def _find_blockers(context: Context, deleted: Sequence[DeletedVm]) -> Iterator[Problem]:
    """Yield a problem for each VM that Proxmox would refuse to create, because its cloud-init drive still exists."""
    listed_vmids = {row.vmid for row in context.pve.listed_vms}
    free_vmid = max(listed_vmids | {deleted_vm.vm.vmid for deleted_vm in deleted})
    for block, vm, copies, stand_in, _ in deleted:
        # The new VM collides with the old disks only if it gets the old VMID.
        keeps_vmid = stand_in is None and vm.vmid not in listed_vmids and block.vmid in (None, vm.vmid)
        on_storage = (volume for volume in copies.left_volumes if volume.startswith(f"{block.disk_storage}:"))
        cloud_init = next(filter(is_cloud_init_volume, on_storage), None)
        if not (keeps_vmid and cloud_init):
            continue

        if any(copy.drives for copy in copies.found):
            free_vmid += 1
            cure = join_hints(
                "To keep the data, follow the steps above.",
                f"If those disks are ruined, set {block.key('VMID')}={free_vmid} in .env, and run this command again. "
                "The old disks are kept.",
            )
        else:  # backup jobs list the VMID, so it is worth keeping
            text = "Delete its old cloud-init drive, which holds no data, and run this command again:"
            cure = run_hint(text, f"{context.pve.ssh_command(block.pve_host)} pvesm free {shlex.quote(cloud_init)}")
        why = f"its old disks still exist ({', '.join(copies.left_volumes)})"
        yield Problem(f"cannot create an empty {block.vm_name}", why, cure)
