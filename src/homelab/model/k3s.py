"""What k3s reports of its cluster and Nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model.proxmox import NOTHING, TAG_AGENT, TAG_SERVER, VmFacts

CA_DIGITS = 12
RENAMING = "rename one of the two (a VM: VM_NAME_n=NAME in .env, and on its node: qm set VMID --name NAME)"


class K3sNode(NamedTuple):
    """A Node object. Source: kubectl get nodes -o json.

    `is_etcd_healthy` is the view of etcd's leader. `voting_since`: since when it has been a healthy voter, in Unix
    seconds of the leader's clock. `not_ready_since`: by the cluster's clock; None if it is Ready, or if unknown.
    `settings` are those that its k3s was started with, with secrets masked; None if unknown. `is_started_as_agent` is
    False until k3s has noted that in the Node.
    """

    name: str
    is_ready: bool
    system_uuid: str
    version: str
    is_server: bool
    is_etcd: bool
    is_etcd_voter: bool
    addresses: tuple[str, ...] = ()
    boot_id: str = ""
    is_cordoned: bool = False
    is_etcd_healthy: bool = True
    voting_since: float | None = None
    not_ready_since: float | None = None
    labels: Mapping[str, str] = NOTHING
    taints: tuple[str, ...] = ()
    is_being_deleted: bool = False
    settings: Mapping[str, object] | None = None
    is_started_as_agent: bool = False


class KnownServer(NamedTuple):
    """A k3s server with the addresses that it had when last seen."""

    name: str
    uuid: str
    addresses: tuple[str, ...]

    @property
    def title(self) -> str:
        """Its name and where it was; its own name may be among the addresses."""
        return f"{self.name} ({', '.join(one for one in self.addresses if one != self.name)})"


class KnownCluster(NamedTuple):
    """What identifies a k3s cluster.

    `authorities` are the present and earlier hashes of its CA, beginning with the one in its join tokens. `uid` is that
    of the namespace kube-system, which survives a rotation of the CA; empty if it could not be read.
    """

    authorities: tuple[str, ...]
    servers: tuple[KnownServer, ...] = ()
    uid: str = ""

    @property
    def ca_hash(self) -> str:
        """The short form of the present CA hash, for messages and notes."""
        return self.authorities[0][:CA_DIGITS]

    def is_called(self, beginning: str) -> bool:
        """Does one of its CA hashes begin with this text?"""
        return beginning != "" and any(one.startswith(beginning) for one in self.authorities)

    def is_same_as(self, other: KnownCluster) -> bool:
        return bool({*self.authorities} & {*other.authorities}) or (self.uid != "" and self.uid == other.uid)

    def has_other_data(self, other: KnownCluster) -> bool:
        """Was one of them made anew with the CA of the other? False if unknown."""
        return "" not in (self.uid, other.uid) and self.uid != other.uid

    def seen_as(self, now: KnownCluster) -> KnownCluster:
        """Update the identity. Earlier CA hashes are kept, because VMs that were off still have them in their notes."""
        authorities = tuple(dict.fromkeys((*now.authorities, *self.authorities)))
        return self._replace(authorities=authorities, uid=now.uid or self.uid)


class K3sFacts(NamedTuple):
    """The cluster as one of its servers reports it, or the `problem` of asking one.

    `server_address` is the address that answered, `answered_by` the host name of that server if known; `listed` are the
    addresses of K3S_EXISTING_NODE_IP. If only an unlisted server answers, `server_address` is the first listed one.
    `known_servers` are the system UUIDs of those that earlier runs have seen; only set if there are no `nodes`.
    `remembered` are their addresses; only set if K3S_EXISTING_NODE_IP lists none, and no `create-cluster` has to be
    finished.
    """

    is_wanted: bool
    nodes: tuple[K3sNode, ...] = ()
    problem: Problem | None = None
    server_address: str = ""
    answered_by: str = ""
    listed: tuple[str, ...] = ()
    known_servers: tuple[str, ...] = ()
    remembered: tuple[str, ...] = ()

    @property
    def is_known(self) -> bool:
        return self.is_wanted and self.problem is None

    def node(self, name: str) -> K3sNode | None:
        return next((node for node in self.nodes if node.name == name), None)

    def has_member(self, vm: VmFacts) -> bool:
        """Has the VM a Node of its name?"""
        node = self.node(vm.config.name.lower())
        return node is not None and node.system_uuid == vm.config.uuid != ""

    def has_ready(self, vm: VmFacts) -> bool:
        """Has the VM a Ready Node?"""
        return any(node.system_uuid == vm.config.uuid != "" and node.is_ready for node in self.nodes)

    def has_lost(self, vm: VmFacts) -> bool:
        """Has the VM a Node that is not Ready?"""
        return any(node.system_uuid == vm.config.uuid != "" and not node.is_ready for node in self.nodes)

    def knows_as_server(self, vm: VmFacts) -> bool:
        """Is the VM a server by its Node, or by what earlier runs saw?"""
        servers = {*self.known_servers, *(node.system_uuid for node in self.nodes if node.is_server)}
        return vm.config.uuid in servers - {""}

    def role_tag(self, vm: VmFacts) -> str:
        """The tag of the VM's role; empty if it has none. A known server counts as one even if tagged as an agent."""
        if TAG_SERVER in vm.config.tags or self.knows_as_server(vm):
            return TAG_SERVER
        return TAG_AGENT if TAG_AGENT in vm.config.tags else ""

    def is_shared_by(self, vm: VmFacts) -> bool:
        """Are there other etcd members beside the VM, which is or was a server? True if that is unknown."""
        runs_as_agent = any(one.is_started_as_agent and one.system_uuid == vm.config.uuid for one in self.nodes)
        tag = self.role_tag(vm)
        if tag == TAG_AGENT or (runs_as_agent and not tag):
            return False
        others = [one for one in self.nodes if one.is_etcd and one.system_uuid != vm.config.uuid]
        return bool(others) or (self.problem is not None and len(self.known_servers) > 1)

    @property
    def answering_node(self) -> K3sNode | None:
        """The Node of the server that answered; None if unknown, as behind a VIP."""
        known_as = {self.server_address, self.answered_by} - {""}
        return next((node for node in self.nodes if known_as & {node.name, *node.addresses}), None)

    def has_other_join_server(self, uuid: str) -> bool:
        """Does K3S_EXISTING_NODE_IP list a Ready server besides the machine with this UUID?"""
        others = (node for node in self.nodes if node.is_server and node.is_ready and node.system_uuid != uuid)
        return any(set(self.listed) & {node.name, *node.addresses} for node in others)

    @property
    def voters(self) -> tuple[K3sNode, ...]:
        return tuple(node for node in self.nodes if node.is_etcd_voter)

    @property
    def healthy_voters(self) -> tuple[K3sNode, ...]:
        return tuple(node for node in self.voters if node.is_ready and node.is_etcd_healthy)

    def has_quorum_after_removal(self, node: K3sNode, *, extra_voters: int = 0) -> bool:
        """Would etcd have a quorum after removing this Node? `extra_voters` have no Node, and count as down."""
        return self._healthy_besides(node) >= _majority(len(self.voters) - node.is_etcd_voter + extra_voters)

    def has_quorum_while_off(self, node: K3sNode, *, extra_voters: int = 0) -> bool:
        """Would etcd have a quorum with this Node down but not removed? Then it can be removed while it is off."""
        return self._healthy_besides(node) >= _majority(len(self.voters) + extra_voters)

    def _healthy_besides(self, node: K3sNode) -> int:
        return sum(voter.name != node.name for voter in self.healthy_voters)


def _majority(voters: int) -> int:
    return voters // 2 + 1


class DeletionRisks(NamedTuple):
    """What deleting a VM could cost its k3s cluster. None: could not be read, which forbids deleting.

    `data` describes what is stored only on this VM. `nodeless_members` are etcd members without a Node; they count in
    the quorum. `other_cluster` is the CA hash of the cluster that the VM belongs to instead; empty: it belongs to this.
    `movable` are folders among `data` that could move to the data disk if the VM ran. `unpinned_pods` use some of
    `data` and could be scheduled on another node. `mounted` are the host paths in use, including read-only ones.
    """

    data: tuple[str, ...] | None = ()
    nodeless_members: tuple[str, ...] | None = ()
    other_cluster: str | None = ""
    movable: tuple[str, ...] = ()
    unpinned_pods: tuple[str, ...] = ()
    mounted: tuple[str, ...] = ()
