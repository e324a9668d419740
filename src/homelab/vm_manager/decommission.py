"""Deletes a VM that may be a member of k3s, without the cluster being lost: for `delete-vm` and `destroy`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, StillMember
from homelab.health_checker.checker import live_copy, wait_for_node_status
from homelab.k3s_manager import K3sManager
from homelab.model import DeletionRisks, Guard, K3sFacts, VmConfig, VmFacts
from homelab.planning import guards
from homelab.runtime.clock import Wait, wait_for
from homelab.state.journal import end_cluster_creation, is_cordoned_by_us, vm_of_new_cluster
from homelab.vm_manager.delete import check_unchanged, delete_vm

UNCORDONED_WITHIN_S = 180
"""A server that was started again needs about a minute until etcd has its quorum back."""


class Membership(NamedTuple):
    """What deleting a VM means for k3s. No option overrides `guards`. `leaves_first`: it leaves etcd while it runs."""

    k3s: K3sManager
    cluster: K3sFacts
    risks: DeletionRisks
    guards: tuple[Guard, ...]
    leaves_first: bool


def read_membership(context: Context, k3s: K3sManager, vm: VmFacts, known: Sequence[VmFacts] = ()) -> Membership:
    """Among the `known` VMs, servers are found that have another name than their Node. Raises HomelabError."""
    cluster = wait_for_node_status(context, k3s, k3s.observe(), lambda facts: [live_copy(vm, facts)])
    risks = k3s.risks.of_deleting(vm, cluster)
    now = cluster
    if any(node.is_server and node.system_uuid == vm.config.uuid for node in cluster.nodes):
        now = with_machines_off(context, cluster, _vms_of_servers(context, cluster, known))
    found = guards.loss_guards(vm, now, risks)
    if copy := live_copy(vm, cluster):
        cure = f"to delete this one alone, with all its disks, on {vm.node}: qm destroy {vm.vmid}"
        found += (
            Guard(f"it is off, but its Node {copy} is Ready: a copy of it runs elsewhere", cure, is_absolute=True),
        )
    return Membership(k3s, cluster, risks, found, guards.must_leave_etcd_before_stop(vm, now, risks))


def with_machines_off(context: Context, cluster: K3sFacts, vms: Sequence[VmFacts]) -> K3sFacts:
    """With no Node Ready whose VM is off, or on a Proxmox node that is away: k3s notices that only a minute later.

    `vms` have just been read; the others are known by name from Proxmox' list, which is some seconds old. A VM that
    runs may have a copy that is off. Raises HomelabError.
    """
    away = {member.name for member in context.pve.members() if not member.is_online} | context.unreached.keys()
    read = {vm.vmid for vm in vms}
    rows = [row for row in context.pve.cluster_vms() if not row.is_container and row.vmid not in read]
    up = [vm.config for vm in vms if vm.is_running and vm.node not in away]
    off = {vm.config.uuid for vm in vms} | {row.name.lower() for row in rows if row.node in away or not row.is_running}
    off -= {"", *(config.uuid for config in up), *(config.name.lower() for config in up)}
    nodes = (one._replace(is_ready=False) if {one.system_uuid, one.name} & off else one for one in cluster.nodes)
    return cluster._replace(nodes=tuple(nodes))


def _vms_of_servers(context: Context, cluster: K3sFacts, known: Sequence[VmFacts]) -> list[VmFacts]:
    """Those that can be read now: of one whose node has just failed, Proxmox' list tells."""
    pve = context.pve
    found = []
    servers = {node.system_uuid: node.name for node in cluster.nodes if node.is_server}
    vmids = {vm.vmid for vm in known if vm.config.uuid in servers}
    for row in pve.cluster_vms():
        if not row.is_container and (row.name.lower() in servers.values() or row.vmid in vmids):
            with suppress(HomelabError):
                status = pve.vm_status(row.node, row.vmid)
                config = pve.vm_config(row.node, row.vmid)
                found.append(VmFacts(row.node, row.vmid, status, config))
    return found


def delete_member(
    context: Context,
    vm: VmFacts,
    member: Membership | None,
    look_again: Callable[[], object],
    *,
    keeps_added_disks: bool = False,
) -> VmConfig | None:
    """As delete_vm. Without `member`, k3s is left as it is. A VM that is still a member afterwards runs on."""
    pve = context.pve
    k3s = member.k3s if member else None
    leaves_first = bool(member and member.leaves_first)
    if vm.is_locked_by_creation:
        check_unchanged(pve, vm)
        pve.unlock_vm(vm.node, vm.vmid)
        vm = vm._replace(status=pve.vm_status(vm.node, vm.vmid), config=pve.vm_config(vm.node, vm.vmid))
    if member and vm.config.uuid:
        for node in member.cluster.nodes:
            if node.system_uuid == vm.config.uuid:
                member.k3s.keep_away_from(node.name)
    if leaves_first:
        what = f"VM {vm.config.name} leaves etcd while it still runs"
        context.report.warn(f"{what}: with it down the others have no quorum")
    try:
        left = delete_vm(pve, vm, k3s, look_again, leaves_first=leaves_first, keeps_added_disks=keeps_added_disks)
    except HomelabError as error:
        if isinstance(error, StillMember) and vm.is_running and not leaves_first:  # then etcd still has it
            with suppress(HomelabError):
                pve.start_vm(vm.node, vm.vmid)
        if k3s and not isinstance(error, Interrupted):
            _uncordon(context, k3s, vm)
        raise
    if vm.config.uuid == vm_of_new_cluster(context.journal) != "":
        end_cluster_creation(context.journal)  # given up: create-cluster looks for other clusters again
    return left


def _uncordon(context: Context, k3s: K3sManager, vm: VmFacts) -> None:
    """Uncordon the Node of a VM that stays, if homelab has cordoned it, as soon as k3s answers; else warn."""
    name = vm.config.name.lower()
    uuid = vm.config.uuid

    def is_done() -> bool:
        k3s.members.uncordon_machine(uuid)
        return not is_cordoned_by_us(context.journal, uuid)

    if is_cordoned_by_us(context.journal, uuid):
        wait = Wait(f"{name} takes no new pods", UNCORDONED_WITHIN_S, context.clock, f"kubectl uncordon {name}")
        try:
            wait_for(is_done, bool, wait, lambda _: "k3s does not answer")
        except HomelabError as error:
            context.report.problem(error.problem, "warning")
