"""Removes the vendor-data snippets that earlier versions gave to VMs."""

import re

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Failed, run_hint
from homelab.model import Outcome, Status, VmFacts

SNIPPET = re.compile(r"[^,:]+:snippets/homelab-vendor-[0-9a-f]+\.yaml")
OLD_SNIPPET = re.compile(f"vendor=({SNIPPET.pattern})")
"""The `cicustom` value of a VM that uses such a snippet."""


def remove_old_snippet(pve: Proxmox, node: str, vm: VmFacts) -> tuple[VmFacts, tuple[Outcome, ...]]:
    """Remove the VM's old vendor-data snippet. Return the updated VM and an outcome for anything that failed.

    The setting is removed first, because a VM with a missing snippet does not start. The file is kept while another VM
    uses it.
    """
    match = OLD_SNIPPET.fullmatch(vm.config.values.get("cicustom", ""))
    if match is None:
        return vm, ()

    volume = match[1]
    try:
        config = pve.set_vm(vm.node, vm.vmid, {}, delete=("cicustom",), digest=vm.config.digest)
    except Failed as error:
        what = f"VM {vm.config.name} still has the unneeded snippet {volume}"
        return vm, (Outcome(node, Status.SKIPPED, what, str(error), error.cure or "Run homelab again."),)

    updated_vm = vm._replace(config=config)
    try:
        if not pve.is_used_by_vms(vm.node, volume, except_vmid=vm.vmid):
            pve.delete_volume(vm.node, volume, as_root=True)
    except Failed as error:
        what = f"{vm.node}: cannot delete the unneeded snippet {volume}"
        return updated_vm, (
            Outcome(
                node,
                Status.SKIPPED,
                what,
                str(error),
                run_hint(f"To delete it, run this on {vm.node}:", f"pvesm free {volume}"),
            ),
        )

    return updated_vm, ()
