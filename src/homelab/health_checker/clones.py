"""Recognizes a clone of one of homelab's VMs. Its disks hold the k3s identity of the original."""

from homelab.clients.proxmox.client import Proxmox
from homelab.context.vm_inventory import VmInventory
from homelab.errors import HomelabError, Interrupted, NotThere, Problem, join_hints, run_hint
from homelab.model import VmFacts
from homelab.runtime.invocation import command
from homelab.state import vm_notes


def find_clone_problem(pve: Proxmox, vm: VmFacts, inventory: VmInventory) -> Problem | None:
    """Return a problem if the VM's notes were written for another VM that exists, or that may exist."""
    noted_key = vm_notes.read(vm.config).noted_key
    original_uuid = noted_key.system.partition(" ")[0] if noted_key else ""
    if original_uuid in ("", vm.config.uuid):
        return None
    doubt = None
    for row in inventory.rows:
        if row.vmid == vm.vmid or row.is_container or row.is_abandoned:
            continue
        try:
            if pve.vm_config(row.node, row.vmid).uuid == original_uuid:
                return _describe_clone(vm, f"{row.name} (vmid={row.vmid})")
        except NotThere:
            continue
        except Interrupted:
            raise
        except HomelabError as error:
            what = f"{vm.title} may be a copy of VM {row.vmid} on {row.node}, which cannot be read"
            doubt = Problem(what, str(error), error.cure)
    return doubt


def _describe_clone(vm: VmFacts, original: str) -> Problem:
    stop = [] if vm.status.status == "stopped" else [f"qm stop {vm.vmid}"]
    return Problem(
        f"{vm.title} is a copy of {original}",
        "starting or rebuilding it would take over the k3s node of the original",
        join_hints(
            run_hint(f"To add a node instead, first delete the copy on {vm.node}:", *stop, f"qm destroy {vm.vmid}"),
            run_hint("Then create a new VM for its block:", command("run", vm.config.name.lower())),
        ),
    )
