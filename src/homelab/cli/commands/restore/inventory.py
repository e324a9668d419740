"""What is left of the cluster in a backup: which VMs are there, and whether a server may still run. Read-only."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from homelab.clients.proxmox.queries import OfflineVms, identified
from homelab.clients.tcp_probe import Probes
from homelab.context import Context
from homelab.errors import HomelabError
from homelab.health_checker.vm_lookup import Inventory
from homelab.k3s_manager.backup.manifest import Backup, Member
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.k3s_manager.membership.bootstrap import K3S_PORT
from homelab.main import Managers
from homelab.model import TAG_SERVER, TAG_UNFINISHED, KnownCluster, KnownServer, NodeFacts, VmFacts
from homelab.model.settings import NodeConfig, is_address
from homelab.state.restore_progress import Hold, Progress, Step
from homelab.state.trust_store import ClusterMemory


class Place(NamedTuple):
    """An enabled node of `.env`. `member` is what the backup says of its VM; None if that came later.

    `hold` is set if the unfinished restore created or started the VM, and nobody has used it since. Such a VM is not a
    server of the old cluster.
    """

    facts: NodeFacts
    member: Member | None
    hold: Hold | None = None

    @property
    def is_taken(self) -> bool:
        return self.hold is not None

    @property
    def step(self) -> Step | None:
        """The last step of the unfinished restore that need not be repeated."""
        return self.hold.step if self.hold else None

    @property
    def config(self) -> NodeConfig:
        return self.facts.config

    @property
    def name(self) -> str:
        """That of the VM and its Node."""
        return self.config.vm_name

    @property
    def is_to_be_made(self) -> bool:
        """Is the VM gone, or was it never finished?"""
        vm = self.facts.vm
        return vm is None or (TAG_UNFINISHED in vm.config.tags and not membership_of(vm.config).is_member)


class Survey(NamedTuple):
    """`known` is the cluster that this machine remembers, and `servers` are those of the backup and of that memory.

    `strays` are VMs with the system UUID of a member or server that are no VM of `places`, by the member's name.
    `answering` are the addresses at which a server accepts connections, by its name.
    """

    backup: Backup
    known: KnownCluster | None
    places: tuple[Place, ...]
    servers: tuple[KnownServer, ...]
    strays: Mapping[str, VmFacts]
    answering: Mapping[str, str]

    @property
    def cluster(self) -> KnownCluster:
        """That of the backup, with the hashes that its CA has had since."""
        saved = cluster_in(self.backup)
        return self.known.seen_as(saved) if self.known and self.known.is_same_as(saved) else saved

    def is_old_server(self, place: Place) -> bool:
        """Is its VM one that was a server? Not one that a run has made in its place since, and could not join."""
        vm = place.facts.vm
        if vm is None or place.is_taken:
            return False
        named = [server.uuid for server in self.servers if server.name == place.name]
        is_member = membership_of(vm.config).is_member
        return TAG_SERVER in vm.config.tags or vm.config.uuid in named or (bool(named) and is_member)

    @property
    def has_old_servers(self) -> bool:
        """Does a server's VM have data that the restore has not set aside, or that may have changed since?"""
        unprepared = (place for place in self.places if place.step in (None, Step.TAKEN) and not place.is_to_be_made)
        return any(self.is_old_server(place._replace(hold=None)) for place in unprepared)

    @property
    def is_cluster_running(self) -> bool:
        """Do enough servers answer for a quorum, apart from those that the restore has started?"""
        return 2 * len(self.answering) > len({server.name for server in self.servers})

    def is_taken_out(self, name: str) -> bool:
        """For a member that is none of `places`: is it a server, or was it a VM and is gone? Others may come back."""
        was_vm = any(member.name == name and member.vm for member in self.backup.manifest.members)
        return any(server.name == name for server in self.servers) or (was_vm and name not in self.strays)

    @property
    def servers_elsewhere(self) -> tuple[str, ...]:
        """The names of the servers of which Proxmox cannot say that they are stopped or gone."""
        here = {place.name for place in self.places if place.member is None or place.member.vm}
        return tuple(dict.fromkeys(one.name for one in self.servers if one.name not in {*here, *self.strays}))


def cluster_in(backup: Backup) -> KnownCluster:
    manifest = backup.manifest
    servers = (KnownServer(one.name, one.system_uuid, one.addresses) for one in manifest.members if one.is_server)
    return KnownCluster(manifest.authorities, tuple(servers), manifest.cluster_uid)


def take_survey(context: Context, backup: Backup, progress: Progress) -> Survey:
    """Raises HomelabError."""
    health = Managers.create(context).health
    inventory = health.inventory()
    members = {member.name: member for member in backup.manifest.members}
    seen = (health.observe_node(node, inventory) for node in context.config.nodes_in_run)
    places = tuple(Place(facts, members.get(facts.config.vm_name), _hold_on(facts, progress)) for facts in seen)
    known = ClusterMemory(context.folder).recall()
    saved = cluster_in(backup)
    servers = tuple(dict.fromkeys((*saved.servers, *(known.servers if known and known.is_same_as(saved) else ()))))
    names = {one.system_uuid: one.name for one in members.values()} | {one.uuid: one.name for one in servers}
    strays = {names[vm.config.uuid]: vm for vm in _other_vms(context, inventory, places, names)}
    expected = {place.name for place in places if place.hold and place.hold.may_run_k3s}
    running = answering([one for one in servers if one.name not in expected])
    places = tuple(place._replace(hold=None) if place.name in running else place for place in places)
    return Survey(backup, known, places, servers, strays, running)


def _hold_on(facts: NodeFacts, progress: Progress) -> Hold | None:
    name = facts.config.vm_name
    vm = facts.vm
    if vm is None:
        return None
    is_new = progress.has_done(Step.MAKING, name) and not membership_of(vm.config).is_member
    return progress.hold_on(name, vm) or (Hold(Step.MAKING, may_run_k3s=False) if is_new else None)


def _other_vms(
    context: Context, inventory: Inventory, places: Sequence[Place], uuids: Mapping[str, str]
) -> Iterator[VmFacts]:
    """Those with one of these system UUIDs, running ones last. Of one that cannot be read, Proxmox says nothing."""
    pve = context.pve
    own = {place.facts.vm.vmid for place in places if place.facts.vm}
    offline: OfflineVms = {}
    for row in sorted(inventory.rows, key=lambda row: row.is_running):
        if row.is_container or row.vmid in own:
            continue
        with suppress(HomelabError):
            if (found := identified(pve, row, offline)) and found.uuid and found.uuid in uuids:
                yield pve.vm(row.node, row.vmid)


def answering(servers: Sequence[KnownServer]) -> dict[str, str]:
    names = {address: server.name for server in servers for address in server.addresses if is_address(address)}
    probes = Probes()
    probes.start((address, K3S_PORT) for address in names)
    probes.wait_until(probes.all_done)
    return {name: address for address, name in names.items() if probes.is_open((address, K3S_PORT))}
