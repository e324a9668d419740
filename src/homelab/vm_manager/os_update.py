"""Installs package updates in a VM, and reboots it if they require that."""

from homelab.context import Context
from homelab.errors import or_none, run_hint
from homelab.guest import os_update
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.service.readiness import WaitTarget, wait_until_ready
from homelab.model import K3sNode, NodePlan, Outcome, Status
from homelab.runtime.clock import Wait, wait_for
from homelab.state import vm_notes
from homelab.vm_manager import power

REBOOT_TIMEOUT_S = 600


def install_updates(context: Context, k3s: K3sManager, node: NodePlan) -> Outcome:
    """Update the packages of a running VM, and record the time in its notes. Raises HomelabError."""
    vm = node.facts.found
    title = node.facts.vm_title
    pve = context.pve
    patched = os_update.install_updates(
        k3s.data_disks.ensure_mounted(node.config, vm), context.clock, context.report.progress
    )
    if patched.needs_reboot:
        _reboot(context, k3s, node)
    vm_notes.save(pve, vm, vm_notes.load(pve, vm)._replace(updated_at=context.journal.now))
    if patched.needs_reboot:
        return Outcome(node.label, Status.CHANGED, f"{title} was updated and restarted")
    if patched.has_changed:
        return Outcome(node.label, Status.CHANGED, f"{title} was updated")
    return Outcome(node.label, Status.OK, f"{title} has no package updates to install")


def _reboot(context: Context, k3s: K3sManager, node: NodePlan) -> None:
    """Reboot from inside the VM, so that Proxmox keeps reporting it as running.

    Raises HomelabError if it does not come back.
    """
    vm = node.facts.found
    title = node.facts.vm_title
    context.report.progress(f"restarting {title} to complete its updates")
    shell = k3s.data_disks.ensure_mounted(node.config, vm)
    context.pve.require_quorum(vm.node)
    member = k3s.servers.node_of(vm.config.uuid)
    with k3s.changes.paused(vm.config.uuid, is_running=True):
        power.stop_k3s(context, k3s, node)
        old_boot_id = os_update.reboot(shell)
        context.report.progress(f"waiting until {title} has restarted")
        cure = run_hint(f"To open its console, run on {vm.node}:", f"qm terminal {vm.vmid}")
        wait = Wait(f"{title} did not come back after the restart", REBOOT_TIMEOUT_S, context.clock, cure)
        wait_for(
            lambda: or_none(lambda: os_update.read_boot_id(shell)) not in (None, old_boot_id),
            bool,
            wait,
            lambda _: "the VM has not reported a new boot",
        )
        if member:
            _wait_for_node(context, k3s, member.name, old_boot_id)
    k3s.data_disks.mount_again(node.config, vm)
    k3s.members.uncordon_machine(vm.config.uuid)


def _wait_for_node(context: Context, k3s: K3sManager, name: str, old_boot_id: str) -> None:
    def why_pending(node: K3sNode) -> str:
        return "the node has not reported a new boot" if node.boot_id == old_boot_id else ""

    awaited = WaitTarget(name, None, why_pending=why_pending)
    wait_until_ready(lambda: k3s.servers.node(name), awaited, context.clock, REBOOT_TIMEOUT_S)
