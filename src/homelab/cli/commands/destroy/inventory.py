"""Finds what homelab has made in a Proxmox cluster. Read-only."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from homelab.cli.commands.destroy import plan, storage_files
from homelab.cli.commands.destroy.plan import MemberRemoval, OwnVm
from homelab.cli.commands.destroy.storage_files import File
from homelab.clients.proxmox.errors import cure_for_token
from homelab.context import Context
from homelab.context.cluster_lock import POOL
from homelab.errors import HomelabError, NotThere, Problem
from homelab.health_checker.checker import power_verdict
from homelab.health_checker.power_history import PAST_TASKS
from homelab.health_checker.risks import StakesReader
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.model import Guard, K3sFacts, KnownCluster, Verdict, VmFacts, VmRow
from homelab.model.settings import is_address
from homelab.planning import guards
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import Workers
from homelab.state.journal import vms_of_ending_cluster
from homelab.state.trust_store import ClusterMemory
from homelab.vm_manager.decommission import with_machines_off
from homelab.vm_manager.rebuild import os_changes


class Inventory(NamedTuple):
    """All that homelab has made. `others` are VMs that look like it, by tag, notes or name, and are not.

    `copies` are those that a person has restored from backups of homelab's VMs: they are left as they are.
    `hidden` are VMs with a name of `.env` on nodes that are not reached. `unread` is what could not be looked at, where
    something may be left.
    """

    own: tuple[OwnVm, ...]
    others: tuple[VmFacts, ...]
    copies: tuple[VmFacts, ...]
    hidden: tuple[VmRow, ...]
    files: tuple[File, ...]
    k3s: K3sFacts
    member_removal: MemberRemoval
    has_pool: bool
    unread: tuple[Problem, ...]

    @property
    def going(self) -> tuple[OwnVm, ...]:
        return tuple(own for own in self.own if not own.reasons)

    @property
    def staying(self) -> tuple[OwnVm, ...]:
        return tuple(own for own in self.own if own.reasons)

    @property
    def marked(self) -> tuple[VmFacts, ...]:
        """VMs of other people that have tags or notes of homelab."""
        return tuple(vm for vm in self.others if plan.without_marks(vm.config))

    @property
    def is_complete(self) -> bool:
        """Can all of it be deleted now?"""
        return not (self.staying or self.unread)

    @property
    def is_empty(self) -> bool:
        return self.is_complete and not (self.own or self.marked or self.files or self.has_pool)


def take_inventory(context: Context, k3s: K3sManager) -> Inventory:
    """Look at all VMs, the storages, and the k3s cluster. Raises HomelabError if the VMs cannot be listed."""
    pve = context.pve
    names = {node.vm_name for node in context.config.nodes}
    resources = pve.resources()
    rows = [row for row in resources.guests if not row.is_container]
    nodes = sorted(pve.links)
    with Workers() as pool:
        asked = pool.submit(k3s.observe)
        read = list(pool.map(lambda row: _read(context, row), rows))
        places = dict(zip(nodes, pool.map(lambda node: storage_files.usable(context, node), nodes), strict=True))
        usable = {node: states for node, states in places.items() if not isinstance(states, Problem)}
        files = list(storage_files.files(context, usable))
        facts = asked.result()
        found = [one for one in read if isinstance(one, VmFacts)]
        made = [vm for vm in found if plan.is_made_by_homelab(vm.config, names)]
        answers = list(pool.map(partial(_is_copy, context, found), made))
        copies = [vm for vm, is_copy in zip(made, answers, strict=True) if is_copy]
        vms = [vm for vm in found if vm not in copies]
        made = [vm for vm in made if vm not in copies]
        own = list(pool.map(partial(_examined, context, k3s, facts, found), made))
    member_removal, own = _with_reasons_of_cluster(context, facts, plan.in_order(own, facts), vms)
    problems = [one for one in (*read, *answers, *places.values(), *files) if isinstance(one, Problem)]
    return Inventory(
        own=tuple(own),
        others=tuple(vm for vm in vms if vm not in made and plan.looks_like_homelab(vm.config, names)),
        copies=tuple(copies),
        hidden=tuple(one for one in read if isinstance(one, VmRow) and one.name.lower() in names),
        files=tuple(one for one in files if isinstance(one, File)),
        k3s=facts,
        member_removal=member_removal,
        has_pool=POOL in resources.pools,
        unread=(*_unreached(context), *dict.fromkeys(problems)),
    )


def _with_reasons_of_cluster(
    context: Context, facts: K3sFacts, own: Sequence[OwnVm], vms: Sequence[VmFacts]
) -> tuple[MemberRemoval, list[OwnVm]]:
    """Whether the k3s cluster ends, and homelab's VMs with the reasons that follow. `vms` are all but for copies."""
    seen = with_machines_off(context, facts, vms) if facts.is_known else facts
    known = _known_cluster(context)
    going = [one.vm for one in own if not one.reasons]
    kept = {one.vm.config.uuid for one in own if one.reasons}
    staying = {vm.config.name.lower() for vm in vms} - {vm.config.name.lower() for vm in going}
    begun = vms_of_ending_cluster(context.journal)
    removal = plan.member_removal(
        seen,
        {*(vm.config.uuid for vm in going), *set(begun) - kept},  # a VM may have got a reason to stay since
        silent={node.vm_name for node in context.config.nodes_in_run if node.name in context.unreached} - staying,
        servers_off=plan.starting(vms, known.servers if known else ()),
        has_begun=bool(begun),
    )
    judged = [plan.with_obstacle(_on_unreached_node(context, one), removal, facts) for one in own]
    if facts.is_known and not removal.is_whole_cluster:
        judged = list(plan.as_far_as_quorum_lasts(judged, seen))
    return removal, judged


# --- VMs --------------------------------------------------------------------------------------------------------------


def _read(context: Context, row: VmRow) -> VmFacts | VmRow | Problem | None:
    """The row as it is if its node is not reached; None if the VM has gone meanwhile."""
    pve = context.pve
    try:
        return VmFacts(
            row.node, row.vmid, pve.vm_status(row.node, row.vmid), pve.vm_config(row.node, row.vmid), row.pool
        )
    except NotThere:
        return None
    except HomelabError as error:
        if row.node in context.unreached:  # which is told of the node itself
            return row
        return Problem(f"{row.node}: its VMs cannot be read", str(error), error.cure or "run again")


def _is_copy(context: Context, vms: Sequence[VmFacts], vm: VmFacts) -> bool | Problem:
    """See is_restored_copy; the problem if that cannot be told. A VM whose node is not reached stays anyway."""
    if vm.node in context.unreached:
        return False
    has_twin = any(one.config.uuid == vm.config.uuid != "" for one in vms if one.vmid != vm.vmid)
    try:
        tasks = context.pve.tasks(vm.node, vmid=vm.vmid, limit=PAST_TASKS)
    except HomelabError as error:
        return Problem(f"{vm.title} may be a copy of another one", str(error), error.cure or "run again")
    return plan.is_restored_copy(vm, tasks, has_twin=has_twin)


def _on_unreached_node(context: Context, own: OwnVm) -> OwnVm:
    """A VM whose node is not reached stays, even if other nodes tell of it."""
    problem = context.unreached.get(own.vm.node)
    return own._replace(reasons=(*own.reasons, Guard(str(problem), problem.cure))) if problem else own


def _unreached(context: Context) -> Iterator[Problem]:
    """Nodes on which homelab may have made something, and a token that does not see all VMs."""
    for name, problem in context.unreached.items():
        cure = f"{problem.cure}; if {name} is gone for good: remove its lines from .env"
        yield Problem(f"{name}: what is there cannot be examined", str(problem), cure)
    token = context.config.api.token
    if token and not context.pve.sees_all_vms():
        cure = cure_for_token(token.user, token.token_id)
        yield Problem("some VMs may be hidden", "the API token may not see all of them (VM.Audit on /vms)", cure)


def _examined(context: Context, k3s: K3sManager, facts: K3sFacts, vms: Sequence[VmFacts], vm: VmFacts) -> OwnVm:
    """The VM with all reasons against deleting it but those of the cluster as a whole, its volumes and its backup."""
    (verdict, why, cure) = power_verdict(vm)
    known = _known_cluster(context)
    found = [*plan.left_alone(vm, context.config.nodes), *plan.reasons_to_keep(vm)]
    if verdict is Verdict.UNKNOWN and not vm.status.lock:  # a lock is a reason of its own
        found.append(Guard(why, cure))
    of_proxmox = StakesReader(context, k3s).reasons_against_deleting(
        vm, vm.config.name.lower(), K3sFacts(is_wanted=False)
    )
    force = command(f"delete-vm {vm.node} {vm.vmid} --force")
    added = guards.additions(vm, None).values()  # they stay, and are no reason here
    for guard in of_proxmox:
        if not guard.is_of_k3s and guard.sentence not in added:
            may_force = not (guard.is_absolute or guards.data_drives(vm.config))  # that deletes added disks too
            cure = f"{guard.cure}; or delete it all the same: {force}" if may_force else guard.cure
            found.append(guard._replace(cure=cure))
    risks = k3s.risks.of_deleting(vm, facts)
    member = membership_of(vm.config)
    is_elsewhere = risks.other_cluster != "" or (known and member.ca_hash and not known.is_called(member.ca_hash))
    if is_elsewhere:
        cure = f"destroy it with its own .env ({command('--env FILE destroy')}); if that cluster is gone for good: "
        cure += f"{command('forget-cluster')}; then run again"
        found.append(Guard(f"it is a member of another k3s cluster ({member.ca_hash or 'unknown'})", cure))
    data = risks.data if facts.is_known or not member.is_member else None
    reasons = (*found, *plan.shared_disks(vm, vms))
    local_files = "" if reasons else os_changes.describe_local_files(context, k3s, vm)
    return OwnVm(vm, reasons, data, storage_files.newest_backup(context, vm), risks.nodeless_members, local_files)


def with_known_servers(context: Context) -> Context:
    """With the servers that earlier runs saw, if `.env` names none, as while `create-cluster` is not finished."""
    k3s = context.config.k3s
    known = _known_cluster(context)
    if k3s.existing_servers or known is None:
        return context
    addresses = tuple(next(filter(is_address, server.addresses), server.name) for server in known.servers)
    return replace(context, config=replace(context.config, k3s=k3s._replace(existing_servers=addresses)))


def _known_cluster(context: Context) -> KnownCluster | None:
    with suppress(HomelabError):
        return ClusterMemory(context.folder).recall()
    return None
