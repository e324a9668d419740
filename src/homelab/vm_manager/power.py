"""Starts a VM, and prepares one for its shutdown."""

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.service.stop import stop_for_shutdown
from homelab.model import (
    NodePlan,
    VmFacts,
)


def power_on(context: Context, vm: VmFacts) -> None:
    """Start a stopped VM or resume a paused one. Raises HomelabError."""
    if vm.status.status == "running":
        context.pve.resume_vm(vm.node, vm.vmid)
    else:
        context.pve.start_vm(vm.node, vm.vmid, timeout_s=context.config.guest.start_timeout_s)


def stop_k3s(context: Context, k3s: K3sManager, plan: NodePlan) -> None:
    """Stop k3s and its pods on a Ready node that is about to shut down. A failure only slows the shutdown."""
    vm = plan.facts.found
    if not k3s.last_facts.has_ready(vm):
        return
    try:
        # Use a plain connection: an OS that is about to shut down needs nothing mounted or recorded.
        shell = k3s.guests.connect(plan.config, vm)
        stop_for_shutdown(shell, vm.title)
    except Interrupted:
        raise
    except HomelabError as error:
        context.report.progress(
            f"{plan.config.vm_name}: cannot stop its pods first, so the shutdown takes 90 s longer: {error}"
        )
