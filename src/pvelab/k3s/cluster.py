"""One k3s cluster: its rules for joining, its Nodes and their secrets, and the controllers that clean up.

This module knows nothing about machines. Running servers and kubelets report to it, and a timer provides the time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from pvelab.clock import Callback
from pvelab.guest.timestamps import timestamp
from pvelab.k3s.etcd import Etcd, EtcdRefusal, Member
from pvelab.k3s.raft import Raft
from pvelab.k3s.release import brings_back_members, etcd_in, kubernetes_minor, release_of
from pvelab.k3s.tokens import Role, TokenProblem, Tokens, is_bootstrap_token, parse_token
from pvelab.kubernetes import kube_nodes
from pvelab.kubernetes.kube_nodes import Kubelet
from pvelab.kubernetes.kube_objects import KINDS, Document, ObjectStore

LEASES = "kube-node-lease"
"""The namespace in which each kubelet has a Lease with the name of its Node."""
NAMESPACES = ("default", LEASES, "kube-public", "kube-system")
GRACE_S = 40.0
"""How long a silent kubelet keeps its Node Ready."""
RENEWAL_S = 10
"""How often a kubelet renews its Lease."""
CONTROLLER_S = 1.0
RETRY_S = 5.0
PROMOTION_S = 15.0
ADDRESS_S = 45.0
"""From the first report of a kubelet at a new address until the cloud controller writes that into its Node."""
ROLE_S = 35.0
"""From the registration of a joining server's Node, which is Ready 5 s later, until k3s labels it as a server."""
VOTE_S = 10.0
"""From then until the Node says that it votes. Both as in the recording k3s.joining.node_without_role."""
EVICTION_S = 300.0
NODE_LOST_S = 10.0
"""How long it takes a kubelet to notice that its Node was deleted."""
LEASE_S = 12.0
"""How long a server keeps its leader lease after etcd has lost its quorum."""
ETCD_STOPPED = "etcdserver: server stopped"
"""What a server answers, and logs, whose etcd was taken out of the cluster."""
API_NOT_READY = "apiserver not ready"
"""What a server answers in the first seconds of its start."""
PREPARING = "starting kubernetes: preparing server: "
"""The prefix of every startup error of a server."""
WAITING = "Waiting to retrieve agent configuration; server is not ready: "
_CONFIG = f"{WAITING}failed to retrieve configuration from server: "
UNAVAILABLE = f"{_CONFIG}https://127.0.0.1:6444/v1-k3s/config: 503 Service Unavailable"
_PASSWORD_REJECTED = (
    "Node password rejected, duplicate hostname or contents of '/etc/rancher/node/password' may not match "
    "server node-passwd entry, try enabling a unique node name with the --with-node-id flag"
)
_CRITICAL = "failed to validate server configuration: critical configuration value mismatch between servers"
_DUPLICATE = "etcd cluster join failed: duplicate node name found, please use a unique name for this node"
_VOTER = ("True", "MemberNotLearner", "Node is a voting member of the etcd cluster")
_LEARNER = ("False", "MemberIsLearner", "Node has not been promoted to voting member of the etcd cluster")
_LEFT_OUT = ("False", "NotAMember", "Node is not a member of the etcd cluster")
_NO_CNI = (
    "False",
    "KubeletNotReady",
    "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady "
    "message:Network plugin returns error: cni plugin not initialized",
)
_CNI_DAEMON_SETS = frozenset({"calico-node", "cilium", "kube-flannel-ds"})
_SILENT = ("Unknown", "NodeStatusUnknown", "Kubelet stopped posting node status.")


class Refused(Exception):
    """A join is rejected for now, with the message and level of the k3s log. After `fatal`, k3s exits.

    `warnings` are logged before it.
    """

    def __init__(self, text: str, level: str = "info", warnings: tuple[str, ...] = ()) -> None:
        super().__init__(text)
        self.level = level
        self.warnings = warnings


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The data with which an agent or server asks to join. `url` is its configured server."""

    node_name: str
    node_password: str
    token: str
    url: str
    version: str
    address: str = ""
    critical: Mapping[str, str] = field(default_factory=dict)


def not_connected(url: str, why: str, *, is_server: bool) -> Refused:
    """Build the error for a configured server that is unreachable or untrusted."""
    if is_server:
        return Refused(f"{PREPARING}{why}", "fatal")
    return Refused(f"Failed to validate connection to cluster at {url}: {why}", "error")


class Timer(Protocol):
    """The part of the emulator's clock that a cluster needs."""

    def now(self) -> float: ...

    def after(self, delay_s: float, callback: Callback) -> None: ...


@dataclass(frozen=True, slots=True)
class Server:
    """A k3s server whose process runs and answers on 6443."""

    node_name: str
    address: str
    version: str


@dataclass(slots=True, eq=False)
class Running:
    """A running kubelet, and the callback for the deletion of its Node."""

    kubelet: Kubelet
    node_deleted: Callable[[], None]


@dataclass(slots=True, eq=False, repr=False)
class Cluster:
    """The state that k3s's servers share."""

    timer: Timer
    tokens: Tokens
    ca_pem: bytes
    datastore: str = "etcd"
    critical: dict[str, str] = field(default_factory=dict)
    uninstalled: set[str] = field(default_factory=set)
    """The packaged workloads that --disable has removed."""
    critical_by_server: dict[str, Mapping[str, str]] = field(default_factory=dict)
    """The critical settings with which each server last started, by address."""
    for_agents: tuple[str, ...] = ()
    """The flags that an agent would fetch from a server if it started now."""
    fetched_flags: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The flags that each agent fetched when it last started, by name."""
    etcd: Etcd = field(default_factory=Etcd)
    servers: dict[str, Server] = field(default_factory=dict)
    """By address."""
    kubelets: dict[str, Running] = field(default_factory=dict)
    """By the name of the Node."""
    starting: set[str] = field(default_factory=set)
    """Addresses of servers whose port is open, and whose Kubernetes API is not up yet."""
    cast_out: set[str] = field(default_factory=set)
    """The addresses of servers that were removed from etcd while their k3s keeps running."""
    kubelet_listeners: list[Callable[[], None]] = field(default_factory=list)
    """Called when a kubelet starts, which may not change its Node."""
    lease_holders: list[Callable[[], None]] = field(default_factory=list)
    """Called when etcd has lacked quorum for so long that every leader lease has expired."""
    reset_races: int = 0
    """How many of the next restores end with a TLS error."""
    restore_needs_old_address: bool = True
    """A restore at another address never ends, as with a real k3s 1.22 and in k3s issue 12973."""
    saving_until: dict[str, float] = field(default_factory=dict)
    """When the latest etcd snapshot of each server ends, by address."""
    admin_tokens: set[str] = field(default_factory=set)
    """The bearer tokens that are accepted instead of the admin certificate."""
    raft: Raft = field(default_factory=Raft)
    data_id: str = ""
    """Identifies its data on a disk. It is the hash of the CA, unless an older cluster has the same CA."""
    identifiers: set[str] = field(default_factory=set)
    """The UID of kube-system, and the system UUID of every machine that has had a Node."""
    lost_writes: list[str] = field(default_factory=list)
    """The objects whose changes were lost because an etcd member returned with older data."""
    store: ObjectStore = field(init=False)
    founded_at: float = field(init=False)
    forgets_removals_s: float = 0.0
    """A removed member comes back if a server stops within this time of the removal."""
    _last_removed: tuple[Member, float] | None = None
    _removed: list[Member] = field(default_factory=list)
    """All that etcd has ever removed."""
    _pod_number: int = 0
    _missed: dict[str, object] = field(default_factory=dict)
    """The last stop of each kubelet whose Node may still count as Ready."""
    _reported_addresses: dict[str, str] = field(default_factory=dict)
    """The address that each kubelet has last reported, by the name of its Node."""
    _watching: set[str] = field(default_factory=set)
    """The addresses of the servers whose last start has lasted for GRACE_S."""

    def __post_init__(self) -> None:
        self.store = ObjectStore(self.timer.now)
        self.founded_at = self.timer.now()
        for name in NAMESPACES:
            namespace = {"metadata": {"name": name}, "status": {"phase": "Active"}}
            self.store.create("namespaces", {"apiVersion": "v1", "kind": "Namespace"} | namespace)
        self.data_id = self.data_id or self.tokens.ca_hash
        self.identifiers.add(self.store.get("namespaces", "kube-system")["metadata"]["uid"])
        self.store.define(KINDS["helmcharts"])
        self.store.define(KINDS["helmchartconfigs"])
        self.store.listeners.append(self._control)
        self.etcd.removed.append(self._member_removed)

    @property
    def has_etcd(self) -> bool:
        """Embedded etcd, not SQLite."""
        return self.datastore == "etcd"

    @property
    def is_available(self) -> bool:
        """Does the Kubernetes API answer: a server runs, and etcd has its quorum?"""
        return bool(self.servers) and (not self.has_etcd or self.etcd.has_quorum)

    @property
    def lowest_version(self) -> str:
        """The version of the oldest running server."""
        return min((server.version for server in self.servers.values()), key=kubernetes_minor)

    # --- joining ---

    def admit_agent(self, request: JoinRequest) -> None:
        """Authorize an agent to fetch its configuration. Raises Refused."""
        if self._role(request, is_server=False) is None:
            raise Refused(f"{_CONFIG}not authorized")
        self.admit_node(request)

    def admit_server(self, request: JoinRequest, member_name: str, asked_address: str = "") -> Member:
        """Let a server join as a learner, if its settings match those of the server it asks. Raises Refused."""
        role = self._role(request, is_server=True)
        if role is not Role.SERVER:
            # a server shows its token as the password of the user `server`, unless `k3s token create` has made it
            why = "forbidden" if role is Role.AGENT and is_bootstrap_token(request.token) else "not authorized"
            raise Refused(f"{PREPARING}{why}", "fatal")
        if not self.has_etcd:
            raise Refused(f"{PREPARING}etcd disabled", "fatal")
        critical = self.critical_by_server.get(asked_address, self.critical)
        names = critical.keys() | request.critical.keys()
        differing = sorted(name for name in names if critical.get(name) != request.critical.get(name))
        if differing:
            warnings = tuple(f"critical configuration mismatched: {name}" for name in differing)
            raise Refused(f"{PREPARING}{_CRITICAL}", "fatal", warnings)
        if any(member.name != member_name for member in self.etcd.of_node(request.node_name)):
            raise Refused(_DUPLICATE, "fatal")
        return self.etcd.find(member_name) or self._new_member(member_name, request.address)

    def admit_node(self, request: JoinRequest, *, is_server: bool = False) -> None:
        """Authorize a machine to use a Node name, and bind a free name to its password. Raises Refused.

        A server is already authenticated and needs no password, because it gets its configuration from itself.
        """
        if not self.is_available:
            raise Refused(UNAVAILABLE)
        if not is_server and kubernetes_minor(request.version) > kubernetes_minor(self.lowest_version):
            raise Refused(f"{WAITING}incompatible down-level server detected")
        held = self.store.find("secrets", kube_nodes.secret_name(request.node_name), kube_nodes.SECRETS)
        if held is None:
            self.store.create("secrets", kube_nodes.password_secret(request.node_name, request.node_password))
        elif not is_server and not kube_nodes.password_matches(held, request.node_password):
            raise Refused(f"{WAITING}{_PASSWORD_REJECTED}")

    def _role(self, request: JoinRequest, *, is_server: bool) -> Role | None:
        """Return the role that the token grants, or None. Raises Refused if the client would not even send it."""
        try:
            token = parse_token(request.token)
        except TokenProblem as problem:
            raise not_connected(request.url, str(problem), is_server=is_server) from None
        if token.ca_hash and token.ca_hash != self.tokens.ca_hash:
            hashes = f"{token.ca_hash} != {self.tokens.ca_hash}"
            text = f"token CA hash does not match the Cluster CA certificate hash: {hashes}"
            raise not_connected(request.url, text, is_server=is_server)
        return self.tokens.role_of(token, self.timer.now())

    def _new_member(self, name: str, address: str) -> Member:
        try:
            member = self.etcd.add_learner(name, address)
        except EtcdRefusal as refusal:
            raise Refused(f"Waiting for other members to finish joining etcd cluster: {refusal}") from None
        self.timer.after(PROMOTION_S, lambda: self._promote(member))
        self.timer.after(EVICTION_S, lambda: self._evict(member))
        return member

    def _promote(self, member: Member) -> None:
        if member not in self.etcd.members or not member.is_learner:
            return
        if not self.etcd.promote(member):
            self.timer.after(PROMOTION_S, lambda: self._promote(member))
        elif (node := self.store.find("nodes", member.node_name)) and kube_nodes.condition(node, "EtcdIsVoter"):
            self._publish_vote(member)

    def _evict(self, member: Member) -> None:
        if member in self.etcd.members and member.is_learner and not member.is_up and self.etcd.has_quorum:
            self.etcd.remove(member)

    # --- servers and kubelets ---

    def server_started(self, server: Server) -> None:
        """A server's process answers on 6443."""
        self.servers[server.address] = server
        self._watching.discard(server.address)
        if self.has_etcd and any(brings_back_members(server.version, one.version) for one in self.servers.values()):
            self._bring_back_removed()
        self.etcd.agree_on_version({address: etcd_in(one.version) for address, one in self.servers.items()})
        self.timer.after(GRACE_S, lambda: self._watch_nodes(server))

    def _watch_nodes(self, server: Server) -> None:
        """Let a server that has stayed up mark silent Nodes. Its controller gives each a new grace period at first."""
        if self.servers.get(server.address) is server:
            self._watching.add(server.address)
            self._mark_silent_nodes()

    def _bring_back_removed(self) -> None:
        for member in self._removed:
            member.is_up = False
        self.etcd.members += self._removed
        self._removed = []

    def data_came_back(self, owner: str, version: int) -> None:
        """Start the only server from the data on its disk, which the user may have replaced with an older copy."""
        if self.raft.is_stale(owner, version):
            self._revert_to(version)

    def member_started(self, member: Member, *, had_quorum: bool) -> None:
        """Bring a member up to date. If it completes a quorum of stale members, newer writes are lost silently."""
        if not self.etcd.has_quorum:
            return
        running = [member] if had_quorum else [one for one in self.etcd.members if one.is_up]
        older_version = None if had_quorum else self.raft.elect(running)
        for one in running:
            self.raft.follow(one, older_version or self.store.version)
        if older_version:
            self._revert_to(older_version)
        for one in running:
            one.save()

    def _revert_to(self, version: int) -> None:
        self.raft.jumps.append((self.store.version, version))
        undone = self.store.revert_to(version)
        if len(self.etcd.members) > 1:
            self.lost_writes += undone
        for name, running in list(self.kubelets.items()):
            if self.store.find("nodes", name):
                self._change_node(name, partial(kube_nodes.report, kubelet=running.kubelet))
                self._change_node(name, partial(kube_nodes.describe, kubelet=running.kubelet))
                self._note_address(running.kubelet)
                self.kubelet_ready(running.kubelet)

    def server_stopped(self, address: str) -> None:
        """A server's process is gone."""
        self.servers.pop(address, None)
        self.timer.after(LEASE_S, self._check_leases)
        if self._last_removed and self.timer.now() - self._last_removed[1] < self.forgets_removals_s:
            self.etcd.members.append(self._last_removed[0])
            self._last_removed = None

    def _check_leases(self) -> None:
        if self.has_etcd and not self.etcd.has_quorum:
            for lose in list(self.lease_holders):
                lose()

    def reset_etcd(self, before: str, version: int, name: str, address: str) -> None:
        """Reset etcd to a single member with a new name, using the data on its disk.

        Other running servers are disconnected, and their Nodes remain.
        """
        member = self.etcd.reset(name, address)
        self.data_came_back(before, version)
        self._reset_to_one_member(member)

    def restore_etcd(self, version: int, etcd: tuple[int, int], name: str, address: str) -> None:
        """Like `reset_etcd`, from a snapshot. Nodes and pods keep that state until kubelets report or time out."""
        member = self.etcd.reset(name, address)
        self.etcd.version, self.etcd.is_restored = etcd, True
        self._removed, self._last_removed = [], None
        self._revert_to(version)
        self._reset_to_one_member(member)

    def resume_if_alone(self, name: str, version: int) -> None:
        """Return to a disk from before a reset whose etcd had one member. It needs no other, so it simply starts."""
        etcd = self.etcd
        if len(etcd.left_out.get(name, ())) == 1 and not any(member.is_up for member in etcd.members):
            etcd.left_out |= {member.name: etcd.members for member in etcd.members}
            etcd.members = etcd.left_out.pop(name)
            self._revert_to(version)

    def _reset_to_one_member(self, member: Member) -> None:
        self.servers.clear()
        for node in self.store.list("nodes"):
            other = node["metadata"]["name"]
            if other != member.node_name and kube_nodes.ETCD_LABEL in node["metadata"]["labels"]:
                self._is_missed(other)
                self._change_node(other, self._name_left_out)

    def _name_left_out(self, node: Document) -> None:
        kube_nodes.set_vote(node, _LEFT_OUT, self.timer.now())

    def kubelet_started(self, kubelet: Kubelet, node_deleted: Callable[[], None]) -> None:
        """A kubelet registers its Node, or reports for the one it has."""
        name = kubelet.node_name
        self.identifiers.add(kubelet.system_uuid)
        self.kubelets[name] = Running(kubelet, node_deleted)
        if not kubelet.is_server:
            self.fetched_flags[name] = self.for_agents
        for listener in self.kubelet_listeners:
            listener()
        if not self.store.find("nodes", name):
            self.store.create("nodes", kube_nodes.new_node(kubelet, self._pod_number, self.timer.now()))
            self._pod_number += 1
        self._change_node(name, lambda node: kube_nodes.report(node, kubelet))
        self._note_address(kubelet)
        if not self.store.find("leases", name, LEASES):
            metadata = {"name": name, "namespace": LEASES}
            lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": {}}
            self.store.create("leases", lease)
        self.renew_leases()
        node = self.store.find("nodes", name)
        if node and kubelet.is_server and len(self.servers) > 1 and not kube_nodes.is_server(node):
            self.timer.after(ROLE_S, lambda: self._describe_joined(kubelet))
        elif member := self._describe(kubelet):
            self._publish_vote(member)

    def has_old_address(self, name: str) -> bool:
        """Has the Node another address than its kubelet has last reported?"""
        node = self.store.find("nodes", name)
        return node is not None and kube_nodes.address_of(node) != self._reported_addresses[name]

    def _note_address(self, kubelet: Kubelet) -> None:
        self._reported_addresses[kubelet.node_name] = kubelet.address
        if self.has_old_address(kubelet.node_name):
            self.timer.after(ADDRESS_S, partial(self._update_address, kubelet.node_name, kubelet.address))

    def _update_address(self, name: str, address: str) -> None:
        """Do the work of the cloud controller, which runs only in a server that has stayed up."""
        if address != self._reported_addresses[name] or not self.has_old_address(name):
            return
        if self.is_available and self._watching & self.servers.keys():
            self._change_node(name, partial(kube_nodes.set_address, address=address))
        elif name in self.kubelets:  # otherwise its next start asks again
            self.timer.after(RETRY_S, partial(self._update_address, name, address))

    def _describe_joined(self, kubelet: Kubelet) -> None:
        """Mark a joined server's Node as a server. Until then, it looks like an agent."""
        if not self._reports(kubelet):
            return
        if not self.is_available:
            self.timer.after(RETRY_S, lambda: self._describe_joined(kubelet))
        elif member := self._describe(kubelet):
            self.timer.after(VOTE_S, lambda: self._publish_vote(member))

    def _describe(self, kubelet: Kubelet) -> Member | None:
        """Write the k3s metadata to the Node, and return its etcd member, if any."""
        name = kubelet.node_name
        self._change_node(name, partial(kube_nodes.describe, kubelet=kubelet))
        members = self.etcd.of_node(name) if kubelet.is_server else []
        if not members:
            return None
        self._change_node(name, lambda node: self._name_member(node, members[0]))
        return members[0]

    def _publish_vote(self, member: Member) -> None:
        if member in self.etcd.members and self.store.find("nodes", member.node_name):
            texts, now = _LEARNER if member.is_learner else _VOTER, self.timer.now()
            self._change_node(member.node_name, lambda node: kube_nodes.set_vote(node, texts, now))

    def renew_leases(self) -> None:
        """Update the kubelets' Leases. This happens only when they are read, because nothing else uses them."""
        renewed = timestamp(self.timer.now() // RENEWAL_S * RENEWAL_S).replace("Z", ".000000Z")
        for name in self.kubelets:
            if self.store.find("leases", name, LEASES):
                self.store.change("leases", name, lambda lease: lease["spec"].update(renewTime=renewed), LEASES)

    def kubelet_ready(self, kubelet: Kubelet) -> None:
        """The kubelet's network is up; its Node becomes Ready unless the versions are too far apart."""
        if not self._reports(kubelet):
            return
        if not self.is_available:
            self.timer.after(RETRY_S, lambda: self.kubelet_ready(kubelet))
        elif not self._has_cni():
            if not self._awaits_cni(self.store.get("nodes", kubelet.node_name)):
                self._mark_ready(kubelet.node_name, _NO_CNI)
            self.timer.after(RETRY_S, lambda: self.kubelet_ready(kubelet))
        elif not self.is_too_old(kubelet):
            self._mark_ready(kubelet.node_name, ("True", "KubeletReady", "kubelet is posting ready status"))

    def _has_cni(self) -> bool:
        """Check whether flannel is on, or the user has created the DaemonSet of another CNI."""
        if self.critical.get("flannel-backend") != "none":
            return True
        return any(daemon_set["metadata"]["name"] in _CNI_DAEMON_SETS for daemon_set in self.store.list("daemonsets"))

    @staticmethod
    def _awaits_cni(node: Document) -> bool:
        return kube_nodes.condition(node, "Ready").get("message") == _NO_CNI[2]

    def kubelet_unready(self, kubelet: Kubelet) -> None:
        """Record that a running kubelet cannot run pods."""
        if self._reports(kubelet):
            self._mark_ready(kubelet.node_name, ("False", "KubeletNotReady", "container runtime is down"))

    def kubelet_stopped(self, kubelet: Kubelet) -> None:
        """Record that a kubelet has stopped reporting. Another machine may already have its name."""
        running = self.kubelets.get(kubelet.node_name)
        if running and running.kubelet is kubelet:
            self._is_missed(kubelet.node_name)

    def _is_missed(self, node_name: str) -> None:
        if self.kubelets.pop(node_name, None):
            stop = self._missed[node_name] = object()
            self.timer.after(GRACE_S, lambda: self._no_longer_missed(node_name, stop))

    def is_too_old(self, kubelet: Kubelet) -> bool:
        """Return whether the kubelet may not list nodes, and so gets no network. Source: k3s issues 11551, 12819."""
        return (
            release_of(kubelet.version) < (1, 31, 5)
            and bool(self.servers)
            and kubernetes_minor(self.lowest_version) >= (1, 32)
        )

    def _reports(self, kubelet: Kubelet) -> bool:
        running = self.kubelets.get(kubelet.node_name)
        return running is not None and running.kubelet is kubelet and bool(self.store.find("nodes", kubelet.node_name))

    def _no_longer_missed(self, node_name: str, stop: object) -> None:
        if self._missed.get(node_name) is stop:
            del self._missed[node_name]
        self._mark_silent_nodes()

    def _mark_silent_nodes(self) -> None:
        if not (self.is_available and self._watching & self.servers.keys()):
            return
        for node in self.store.list("nodes"):
            name = node["metadata"]["name"]
            was_reporting = kube_nodes.is_ready(node) or self._awaits_cni(node)
            if name not in self.kubelets and name not in self._missed and was_reporting:
                self._mark_ready(name, _SILENT)

    def _mark_ready(self, name: str, texts: tuple[str, str, str]) -> None:
        self._change_node(name, lambda node: kube_nodes.mark_ready(node, texts, self.timer.now()))

    def _change_node(self, name: str, edit: Callable[[Document], None]) -> None:
        self.store.change("nodes", name, edit)

    def _name_member(self, node: Document, member: Member) -> None:
        """Record a Node's etcd member on the Node."""
        metadata = node["metadata"]
        metadata["labels"][kube_nodes.ETCD_LABEL] = "true"
        metadata["annotations"][kube_nodes.MEMBER_NAME] = member.name
        if kube_nodes.ETCD_FINALIZER not in metadata["finalizers"] and "deletionTimestamp" not in metadata:
            metadata["finalizers"].append(kube_nodes.ETCD_FINALIZER)

    # --- what follows from a Node's end ---

    def _control(self, event: str, plural: str, document: Document) -> None:
        name = document["metadata"]["name"]
        if plural == "nodes" and event == "DELETED":
            self.timer.after(CONTROLLER_S, lambda: self._node_gone(name))
        elif plural == "nodes" and "deletionTimestamp" in document["metadata"]:
            self.timer.after(CONTROLLER_S, lambda: self._finalize(name))

    def _node_gone(self, name: str) -> None:
        if self.store.find("nodes", name):
            return
        if self.store.find("secrets", kube_nodes.secret_name(name), kube_nodes.SECRETS):
            self.store.delete("secrets", kube_nodes.secret_name(name), kube_nodes.SECRETS)
        if self.store.find("leases", name, LEASES):
            self.store.delete("leases", name, LEASES)
        running = self.kubelets.get(name)
        if running:
            self.timer.after(NODE_LOST_S, lambda: self._notify_kubelet(name, running))

    def _notify_kubelet(self, name: str, running: Running) -> None:
        """Notify a kubelet that its Node was deleted. It registers a new one only after a restart."""
        if self.kubelets.get(name) is running and not self.store.find("nodes", name):
            del self.kubelets[name]
            running.node_deleted()

    def _finalize(self, name: str) -> None:
        """Remove a Node that is being deleted, once its member of etcd can be removed."""
        node = self.store.find("nodes", name)
        if not node or "deletionTimestamp" not in node["metadata"]:
            return
        if self.is_available and self._remove_member_of(node):
            self._change_node(name, lambda found: found["metadata"].update(finalizers=[]))
        else:
            self.timer.after(RETRY_S, lambda: self._finalize(name))

    def _remove_member_of(self, node: Document) -> bool:
        """Remove the member that the Node names, if it has etcd's label; False while that is not possible."""
        metadata = node["metadata"]
        member = self.etcd.find(metadata["annotations"].get(kube_nodes.MEMBER_NAME, ""))
        if member and kube_nodes.ETCD_LABEL in metadata["labels"]:
            try:
                self.etcd.remove(member)
            except EtcdRefusal:
                return False
        return True

    def _member_removed(self, member: Member) -> None:
        self._last_removed = (member, self.timer.now())
        self._removed.append(member)
