"""Removes the vendor-data snippets that earlier versions gave to VMs."""

from __future__ import annotations

import re

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import HomelabError
from homelab.model import Outcome, Status, VmFacts

SNIPPET = re.compile(r"[^,:]+:snippets/homelab-vendor-[0-9a-f]+\.yaml")
OLD_SNIPPET = re.compile(f"vendor=({SNIPPET.pattern})")
"""The `cicustom` of a VM that has one."""


def remove_old_snippet(pve: Proxmox, node: str, vm: VmFacts) -> tuple[VmFacts, tuple[Outcome, ...]]:
    """Remove the vendor-data snippet that earlier versions gave a VM; returns the VM, and what could not be done.

    The setting goes first, since a VM with a missing snippet does not start. The file stays while another VM uses it.
    """
    named = OLD_SNIPPET.fullmatch(vm.config.values.get("cicustom", ""))
    if named is None:
        return vm, ()
    volume = named[1]
    try:
        config = pve.set_vm(vm.node, vm.vmid, {}, delete=("cicustom",), digest=vm.config.digest)
    except HomelabError as error:
        what = f"VM {vm.config.name} still has the unneeded snippet {volume}"
        return vm, (Outcome(node, Status.SKIPPED, what, str(error), error.cure or "run again"),)
    without = vm._replace(config=config)
    try:
        if not pve.is_used_by_vms(vm.node, volume, except_vmid=vm.vmid):
            pve.free_volume(vm.node, volume, as_root=True)
    except HomelabError as error:
        what = f"{vm.node}: the unneeded snippet {volume} is left"
        return without, (Outcome(node, Status.SKIPPED, what, str(error), f"on {vm.node}: pvesm free {volume}"),)
    return without, ()
