"""Which VMs `destroy` deletes, and whether the k3s cluster goes with them. Pure functions."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from homelab.health_checker.power_history import is_creation_of
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.model import (
    MEMBER_TAGS,
    RESTORE_TASK,
    TAG,
    TAG_KEEP,
    TAG_UNFINISHED,
    DeletionRisks,
    Guard,
    K3sFacts,
    KnownServer,
    OldSystem,
    TaskRow,
    VmConfig,
    VmFacts,
)
from homelab.model.settings import NodeConfig
from homelab.planning import guards
from homelab.planning.vm_spec import DESCRIPTION
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.vm_manager.delete import without_own_notes

SYSTEM_SLOT = "scsi0"
"""Where homelab puts the system disk of each VM that it makes."""


class OwnVm(NamedTuple):
    """A VM that homelab has made. `reasons` are those against deleting it.

    `data` are the volumes of k3s that exist only there, `backup` is the newest one; None: unknown. `extra_voters` are
    the etcd members without a Node.
    """

    vm: VmFacts
    reasons: tuple[Guard, ...] = ()
    data: tuple[str, ...] | None = ()
    backup: str | None = ""
    extra_voters: tuple[str, ...] | None = ()
    local_files: str = ""
    """A description of what the user has on its OS disk."""


# --- whose VM it is ---------------------------------------------------------------------------------------------------


def is_made_by_homelab(config: VmConfig, names: Collection[str]) -> bool:
    """Has homelab made this VM? `names` are those of the VMs in `.env`.

    People use the tag `homelab` too, and a clone has the tags and notes of the VM that it was made from.
    """
    if TAG_UNFINISHED in config.tags:
        return True
    record = vm_notes.read(config)
    has_own_notes = record.is_key_unseen or record.host_key != ""
    return TAG in config.tags and is_called_made(config) and (config.name.lower() in names or has_own_notes)


def is_called_made(config: VmConfig) -> bool:
    """Do the VM's notes say that homelab has made it? It writes that into each VM that it makes, and never later."""
    return DESCRIPTION in config.notes


def is_restored_copy(vm: VmFacts, tasks: Iterable[TaskRow], *, has_twin: bool = False) -> bool:
    """Has a person restored a backup of another VM as this one? `tasks` are those of its VMID.

    The copy has the notes, the tags and the time of creation of the other VM. If no task is left to tell, one of two
    VMs with the same UUID may be a copy.
    """
    data = vm_notes.read(vm.config).data_disk
    if data and (owner := guards.OWNER.search(data.volume)):
        return int(owner[1]) != vm.vmid
    kinds = {task.kind for task in tasks if task.kind == RESTORE_TASK or is_creation_of(vm, task)}
    return kinds == {RESTORE_TASK} or (has_twin and not kinds)


def has_replaced_system_of_owner(config: VmConfig) -> bool:
    """Has homelab given another system to a VM that somebody else may have made? With it, it got the tag `homelab`."""
    return not is_called_made(config) and bool(vm_notes.read(config).old_systems)


def looks_like_homelab(config: VmConfig, names: Collection[str]) -> bool:
    """May somebody take this VM for one that homelab has made?"""
    return TAG in config.tags or config.name.lower() in names or bool(without_marks(config))


def without_marks(config: VmConfig) -> dict[str, str]:
    """The changes by which a VM that somebody else has made loses homelab's tags and notes; none if it has none.

    Where its own earlier system is, stays in its notes as a plain sentence.
    """
    text = config.notes
    given = MEMBER_TAGS
    new = without_own_notes(text)
    if has_replaced_system_of_owner(config):
        given |= {TAG}
        new = "\n\n".join(filter(None, [new, *map(_sentence, earlier_systems(config))]))
    tags = config.tags - given
    values = {} if tags == config.tags else {"tags": ";".join(sorted(tags))}
    return values if new == text.strip() else {**values, "description": new}


def earlier_systems(config: VmConfig) -> list[OldSystem]:
    """The systems that the VM had before, and still has as unused disks; the oldest first."""
    unused = {drive.volume for drive in config.unused_drives}
    systems = vm_notes.read(config).old_systems
    return [one for one in reversed(systems) if one.volume in unused]


def _sentence(system: OldSystem) -> str:
    return f"The system that this VM had until {vm_notes.stamp(system.replaced_at)} is on {system.volume}."


def reasons_to_keep(vm: VmFacts) -> tuple[Guard, ...]:
    """What the VM's own config says against deleting it, besides what guards.proxmox_guards finds."""
    found = []
    if TAG_KEEP in vm.config.tags:
        tags = ";".join(sorted(vm.config.tags - {TAG_KEEP}))
        found.append(Guard(f"it is tagged {TAG_KEEP}", f"on {vm.node}: qm set {vm.vmid} --tags '{tags}'"))
    if TAG_UNFINISHED in vm.config.tags and has_replaced_system_of_owner(vm.config):
        found.append(
            Guard("somebody else may have made it, and its new system is not finished", f"finish that: {command()}")
        )
    system = vm.config.system_drive
    if system and system.key != SYSTEM_SLOT:
        why = f"it boots from {system.key}, and homelab made its system disk as {SYSTEM_SLOT}"
        found.append(Guard(why, f"look which disks are yours: on {vm.node}, qm config {vm.vmid}"))
    return tuple(found)


def left_alone(vm: VmFacts, nodes: Iterable[NodeConfig]) -> Iterator[Guard]:
    """`.env` says that the VMs on a node are left alone."""
    for node in nodes:
        if node.name == vm.node and not node.is_enabled:
            yield Guard(f"{node.key('NODE_ENABLED')}=0", f"set {node.key('NODE_ENABLED')}=1, and run again")


def shared_disks(vm: VmFacts, others: Iterable[VmFacts]) -> Iterator[Guard]:
    """Another VM that has a disk of this one which would be deleted with it."""
    added = guards.data_drives(vm.config)
    own = {drive.volume: drive for drive in vm.config.drives if drive not in added and not drive.is_cdrom}
    for other in others:
        for volume in {drive.volume for drive in other.config.drives} & own.keys() if other.vmid != vm.vmid else ():
            user = f"{other.title} on {other.node}"
            cure = f"if nobody needs it there, on {other.node}: qm config {other.vmid}, and take that disk out"
            yield Guard(f"{user} uses its disk {volume}", cure)


def newest_backup(volumes: Iterable[str]) -> str:
    """Such as `2026-12-20 03:00 on nas`, by the time in the names of backups; empty if there is none."""
    found = ((BACKUP_TIME.search(volume), volume.partition(":")[0]) for volume in volumes)
    times = [("{}-{}-{} {}:{}".format(*match.groups()), storage) for match, storage in found if match]
    return " on ".join(max(times)) if times else ""


BACKUP_TIME = re.compile(r"(\d{4})[-_](\d\d)[-_](\d\d)[-T](\d\d)[_:](\d\d)[_:]\d\d")
"""`2026_12_20-03_00_00`, and on a backup server `2026-12-20T03:00:00Z`."""


# --- the k3s cluster --------------------------------------------------------------------------------------------------


class MemberRemoval(NamedTuple):
    """How VMs leave the k3s cluster: with all of it (`is_whole_cluster`), or each by itself.

    `obstacle` says why members stay. `later` are members of a cluster that ends now whose VMs cannot be deleted yet.
    """

    is_whole_cluster: bool
    obstacle: Guard | None = None
    later: tuple[str, ...] = ()


def member_removal(
    k3s: K3sFacts,
    going: Collection[str],
    silent: Collection[str] = (),
    *,
    servers_off: str = "",
    has_begun: bool = False,
) -> MemberRemoval:
    """`going` are the system UUIDs of the VMs that go, or have gone.

    `silent` are the names of the VMs in `.env` whose nodes do not answer: they are to go too, when they can.
    `servers_off` has the commands that start the cluster's servers, as far as they are VMs that are off. `has_begun`:
    an earlier `destroy` could ask the cluster, and began to end it.
    """
    if k3s.is_known:
        left = [node for node in k3s.nodes if node.system_uuid not in going]
        others = [node for node in left if node.name not in silent]
        if not others:
            return MemberRemoval(is_whole_cluster=True, later=tuple(node.name for node in left))
        if any(node.is_server and node.is_ready for node in others):
            return MemberRemoval(is_whole_cluster=False)
        names = " ".join(node.name for node in others)
        why = f"the k3s cluster has other members too, and no server besides these VMs that is Ready: {names}"
        cure = f"if it may end: kubectl delete node {names}; then run again"
        return MemberRemoval(is_whole_cluster=False, obstacle=Guard(why, cure, is_of_k3s=True))
    if has_begun:
        return MemberRemoval(is_whole_cluster=True)
    why = k3s.problem.why if k3s.problem else "K3S_EXISTING_NODE_IP is not set"
    cure = k3s.problem.cure if k3s.problem else "set it to a server of that cluster"
    cure = f"start its servers: {servers_off}" if servers_off else cure
    cure += f"; then run again; if its servers are lost for good: {command('forget-cluster')}; then run again"
    why = f"it is a member of k3s, which cannot be asked whether it has other members: {why}"
    return MemberRemoval(is_whole_cluster=False, obstacle=Guard(why, cure, is_of_k3s=True))


def starting(vms: Iterable[VmFacts], known: Collection[KnownServer]) -> str:
    """The commands that start the known servers of the cluster that are off."""
    servers = {server.uuid for server in known}
    off = [vm for vm in vms if vm.config.uuid in servers and not vm.is_running]
    return "; ".join(f"on {vm.node}: qm start {vm.vmid}" for vm in off)


def with_obstacle(own: OwnVm, found: MemberRemoval, k3s: K3sFacts) -> OwnVm:
    """A VM that has to stay because it is a member of the cluster has the obstacle as its reason."""
    is_member = membership_of(own.vm.config).is_member or own.vm.config.uuid in {one.system_uuid for one in k3s.nodes}
    return own._replace(reasons=(found.obstacle,)) if found.obstacle and is_member and not own.reasons else own


def lost_tolerance(k3s: K3sFacts, going: Collection[str]) -> str:
    """How many voting servers the cluster will have, if it can then lose fewer than now; else empty."""
    before = len(k3s.voters)
    after = sum(node.system_uuid not in going for node in k3s.voters)
    now, then = (max(count - 1, 0) // 2 for count in (before, after))
    if then >= now:
        return ""
    result = f"and survives the failure of {then}, not {now}" if then else "and stops when one of them fails"
    return f"the k3s cluster will have {after} voting server{'' if after == 1 else 's'} instead of {before}, {result}"


def as_far_as_quorum_lasts(vms: Iterable[OwnVm], k3s: K3sFacts) -> Iterator[OwnVm]:
    """The VMs that leave the cluster one after the other; one without which it would be lost has that as its reason."""
    for own in vms:
        against = guards.loss_guards(own.vm, k3s, DeletionRisks(nodeless_members=own.extra_voters))
        if own.reasons or against:
            yield own._replace(reasons=own.reasons or against)
            continue
        k3s = k3s._replace(nodes=tuple(node for node in k3s.nodes if node.system_uuid != own.vm.config.uuid))
        yield own


def in_order(vms: Iterable[OwnVm], k3s: K3sFacts) -> list[OwnVm]:
    """Agents first, then servers."""
    servers = {node.system_uuid for node in k3s.nodes if node.is_server}
    return sorted(vms, key=lambda own: (own.vm.config.uuid in servers, own.vm.config.name))
