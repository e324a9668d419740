"""Which guards apply to a VM that is to be deleted, or to get another system."""

from __future__ import annotations

from homelab.model import (
    Guard,
    K3sFacts,
    NodeFacts,
    Stakes,
    VmFacts,
)
from homelab.model.settings import NodeConfig, Operation, Request, Role, VmRequest
from homelab.planning.data_disk import is_in_use
from homelab.planning.guards.k3s import k3s_guards, moving_guard, new_cluster_guard, same_member_guards
from homelab.planning.guards.overrides import not_overridden, respected_by_leaving
from homelab.planning.guards.proxmox import proxmox_guards, rebuild_guards
from homelab.runtime.invocation import command


def of_node(node: NodeFacts, k3s: K3sFacts, request: Request) -> NodeFacts:
    """The node with the guards that its stakes lead to, apart from those that an option overrides."""
    stakes = node.stakes
    name = node.config.vm_name
    if stakes is None:
        return node
    vm_request = request.for_vm(node.config.number)
    if node.is_half_made:
        found = against_deleting(node.found, name, k3s, stakes, consent_to_replace(name))
    else:
        found = against_new_system(node.found, node.config, k3s, stakes, vm_request)
    if unread := stakes.unread_names:
        found += (Guard("the names of some VMs cannot be read, so another VM may have the same name", unread.cure),)
    left = not_overridden(found, vm_request)
    return node._replace(guards=left, overridden=tuple(guard for guard in found if guard not in left))


def against_deleting(vm: VmFacts, name: str, k3s: K3sFacts, stakes: Stakes, consent: str) -> tuple[Guard, ...]:
    """`name` is the one that it should have; `consent` is the command that accepts the loss of local data."""
    return (*proxmox_guards(vm, name, stakes.attached), *_against_leaving(vm, k3s, stakes, consent))


def against_new_system(
    vm: VmFacts, node: NodeConfig, k3s: K3sFacts, stakes: Stakes, request: VmRequest
) -> tuple[Guard, ...]:
    """Fewer than against deleting, since the VM and all its disks stay."""
    name = node.vm_name
    is_undone = request.operation is Operation.UNDO
    consent = "" if is_undone else consent_to_replace(name)
    found = rebuild_guards(vm, name, stakes.attached, is_named=request.is_named)
    if stakes.keeps_member and not stakes.has_new_cluster:
        return (*found, *same_member_guards(vm, k3s, stakes.risks, consent))
    of_k3s = _against_leaving(vm, k3s, stakes, consent)
    if not is_in_use(vm.config):  # else it joins anew with the volumes on its data disk
        move = f"when the VM runs, give that data a disk of its own: {command(f'data-disk {name}')}"
        cured = (one._replace(cure=f"{move}; or {one.cure}") if one.is_data else one for one in of_k3s)
        of_k3s = (*moving_guard(vm), *cured)
    return (*found, *(respected_by_leaving(of_k3s) if node.role is Role.AGENT or is_undone else of_k3s))


def _against_leaving(vm: VmFacts, k3s: K3sFacts, stakes: Stakes, consent: str) -> tuple[Guard, ...]:
    creating = (new_cluster_guard(vm),) if stakes.has_new_cluster else ()
    return (*creating, *k3s_guards(vm, k3s, stakes.risks, is_resumed=stakes.is_begun, consent=consent))


def consent_to_replace(name: str) -> str:
    """The command that gives the VM a new system although pods lose data."""
    return command(f"--replace {name} --allow-data-loss {name}")


def combined(guards: tuple[Guard, ...]) -> tuple[str, str]:
    """All sentences in one text, and all cures in another."""
    return "; ".join(guard.sentence for guard in guards), "; ".join(dict.fromkeys(guard.cure for guard in guards))
