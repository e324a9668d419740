"""Checks that a new OS keeps an address that was set in the present OS, as Ubuntu's installer does. Read-only."""

from homelab.context import Context
from homelab.errors import Problem, or_none
from homelab.guest.access.login import GuestAccess
from homelab.guest.network.connectivity import read_ip_config
from homelab.model import K3sFacts, NodeFacts
from homelab.planning.specification.vm_spec import static_address
from homelab.vm_manager.preflight.vm_config import custom_cloud_init_files


def find_address_obstacle(context: Context, node_facts: NodeFacts, k3s_facts: K3sFacts) -> Problem | None:
    """Return a problem if a rebuild would or might take away the address of a k3s node. It may log in to the VM."""
    if not _may_have_own_address(node_facts, k3s_facts):
        return None

    vm = node_facts.found
    block = node_facts.config
    key = block.key("CLOUD_IP_CONFIG")
    what = f"a new OS would not keep the address of {block.vm_name}"
    k3s_node = k3s_facts.node_of(vm)
    known = k3s_node.addresses if k3s_node else ()
    is_set_in_proxmox = "ipconfig0" in vm.config.values

    wanted = static_address(block.ip_config)
    if wanted and (is_set_in_proxmox or wanted in known or not known):
        return None

    present = None
    if vm.is_running and (k3s_facts.has_ready(vm) or not is_set_in_proxmox):
        present = or_none(lambda: read_ip_config(GuestAccess(context).connect_once(block, vm), vm.config))
    if present:
        if static_address(present) in (None, wanted):
            return None
        return Problem(what, "only its present OS has that setting", f"Set {key}={present} in .env.")

    form = f"ip={known[0] if known else 'ADDRESS'}/PREFIX,gw=ROUTER"
    cure = f"Set {key} in .env to its present address, as {form}. If the VM uses DHCP, set it to dhcp."
    if wanted:  # homelab looks for the VM at that address, so it would take a working OS for a broken one
        return Problem(what, f"{key} has {wanted}, but k3s knows the VM at {known[0]}", cure)
    if is_set_in_proxmox or block.as_in_env.states("CLOUD_IP_CONFIG"):
        return None
    why = "Proxmox has no address for the VM, and homelab cannot read it from the present OS"
    return Problem(f"a new OS might not keep the address of {block.vm_name}", why, cure)


def _may_have_own_address(node_facts: NodeFacts, k3s_facts: K3sFacts) -> bool:
    """Return whether the VM may be a k3s node from another tool, to which Proxmox gives no static address."""
    vm = node_facts.vm
    if vm is None or (vm.is_ours and not node_facts.is_adopted):
        return False
    if static_address(vm.config.values.get("ipconfig0", "")) or "network" in custom_cloud_init_files(vm):
        return False
    return k3s_facts.has_member(vm) or k3s_facts.failed_to_answer
