"""Decides which VMs become servers and which agents, and the labels of their Nodes."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from homelab.errors import Problem
from homelab.k3s_manager.cluster import k3s_config
from homelab.model import (
    MEMBER_TAGS,
    NOTHING,
    TAG_AGENT,
    TAG_SERVER,
    Action,
    FormerNode,
    K3sFacts,
    K3sNode,
    NodePlan,
    Plan,
    Rule,
)
from homelab.model.settings import ZONE_LABEL, NodeConfig, Role
from homelab.planning.data_disk import is_in_use
from homelab.runtime.invocation import command

# --- labels -----------------------------------------------------------------------------------------------------------


def zone(config: NodeConfig, node: str) -> tuple[str, ...]:
    """The label that a Node registers with, as key=value: its Proxmox node, unless K3S_LABELS_n sets the zone."""
    return () if ZONE_LABEL in dict(config.labels) else (f"{ZONE_LABEL}={node}",)


def missing_labels(config: NodeConfig, node: K3sNode) -> tuple[str, ...]:
    """The labels of K3S_LABELS_n that a Node lacks, as key=value.

    They are set through the API alone: k3s sets those in its config.yaml again whenever it starts, also old ones. An
    existing Node's zone is not changed.
    """
    return tuple(f"{key}={value}" for key, value in config.labels if node.labels.get(key) != value)


LABEL_OF_SOFTWARE = re.compile(
    r"(?:[\w.-]+\.)?(?:kubernetes|k8s|k3s)\.io/|(?:p2p\.k3s|plan\.upgrade)\.cattle\.io/|node\.cilium\.io/"
)
LABEL_OF_PEOPLE = re.compile(
    r"node-role\.kubernetes\.io/(?!control-plane|master|etcd)|topology\.kubernetes\.io/region"
    r"|node\.kubernetes\.io/exclude-from-external-load-balancers"
)
TAINT_OF_SOFTWARE = re.compile(r"node\.(?:cloudprovider\.)?(?:kubernetes|cilium)\.io/")
"""Software sets its own again on a new Node; LABEL_OF_PEOPLE are exceptions from its names."""
TAINT_OF_SERVERS = re.compile(r"node-role\.kubernetes\.io/|CriticalAddonsOnly\b")
"""People set them to keep other pods away from the control plane."""


def as_former(node: K3sNode) -> FormerNode:
    """What a VM's next Node is to be like: of labels and taints those that people have set, such as by kubectl."""
    labels = (
        f"{key}={value}"
        for key, value in node.labels.items()
        if LABEL_OF_PEOPLE.match(key) or not LABEL_OF_SOFTWARE.match(key)
    )
    taints = tuple(taint for taint in node.taints if not TAINT_OF_SOFTWARE.match(taint))
    return FormerNode(TAG_SERVER if node.is_server else TAG_AGENT, tuple(labels), taints)


# --- choosing roles ---------------------------------------------------------------------------------------------------


WANTED_VOTERS = 3


def assign(
    plans: Sequence[NodePlan], nodes: Sequence[K3sNode], replaced_tags: Mapping[str, str] = NOTHING
) -> dict[str, Role]:
    """The role of each plan's VM, by Proxmox node name.

    VMs without a known role become agents. If etcd has fewer than three voters and there are enough such VMs to reach
    three, the first of them become servers instead. `replaced_tags` has the role tags, by UUID, of the VMs that this
    run replaces.
    """
    known = {plan.name: _known_role(plan, nodes, replaced_tags) for plan in plans}
    undecided = [name for name, role in known.items() if role is Role.AUTO]
    vm_names = {plan.config.vm_name for plan in plans}
    is_etcd = any(node.is_etcd for node in nodes)
    servers_elsewhere = sum(node.is_etcd for node in nodes if node.name not in vm_names)
    servers_here = sum(role is Role.SERVER for role in known.values())
    missing = WANTED_VOTERS - servers_elsewhere - servers_here
    chosen = undecided[:missing] if is_etcd and 0 < missing <= len(undecided) else []
    return {
        name: role if role is not Role.AUTO else Role.SERVER if name in chosen else Role.AGENT
        for name, role in known.items()
    }


def _known_role(plan: NodePlan, nodes: Sequence[K3sNode], replaced_tags: Mapping[str, str]) -> Role:
    """K3S_ROLE_n, else the Node's role, else the role tag of the VM or of the one it replaces, else Role.AUTO.

    A VM that is a member keeps its role, whatever K3S_ROLE_n says.
    """
    node = next((node for node in nodes if node.name == plan.config.vm_name), None)
    is_member = node is not None and plan.facts.vm is not None and node.system_uuid == plan.facts.vm.config.uuid
    if plan.config.role is not Role.AUTO and (plan.makes_vm or not is_member):
        return plan.config.role
    if node:
        return role_of(node)
    vm = plan.facts.vm
    tags = vm.config.tags | {replaced_tags.get(vm.config.uuid, "")} if vm else frozenset()
    if not tags & MEMBER_TAGS:
        tags = frozenset({_predecessor_tag(plan.facts.past.role, nodes)})
    if TAG_SERVER in tags:
        return Role.SERVER
    return Role.AGENT if TAG_AGENT in tags else Role.AUTO


def role_of(node: K3sNode) -> Role:
    return Role.SERVER if node.is_server else Role.AGENT


def _predecessor_tag(tag: str, nodes: Sequence[K3sNode]) -> str:
    """The role tag of the VM that an earlier run replaced.

    Empty for a server if another one would make the number of voters even: one may have taken its place meanwhile.
    """
    voters = sum(node.is_etcd for node in nodes)
    makes_voters_odd = voters > 0 and voters % 2 == 0
    return tag if tag != TAG_SERVER or makes_voters_odd else ""


def check_roles(plan: Plan) -> Plan:
    """Drop new VMs that could not join with their role, and add the labels that members lack.

    Warns if the number of etcd voters would become even, or if the cluster stops working after one more failure. An
    only server is no reason to warn unless there are enough agents to have three.
    """
    if not plan.k3s.is_known:
        return plan
    nodes = tuple((_checked if node.makes_vm else _with_labels)(node, plan.k3s.nodes) for node in plan.nodes)
    nodes = _without_second_server(nodes, plan.k3s)
    roles = assign([node for node in nodes if node.ends_running], plan.k3s.nodes)
    voters = {node.name for node in plan.k3s.voters}
    new = {node.config.vm_name for node in _new_servers(nodes, plan.k3s)}
    count = len(voters | new)
    warnings = plan.warnings
    configs = [*(node.config for node in plan.nodes), *(node.config for node in plan.others)]
    agents = possible_servers(configs, plan.k3s, {name for name, role in roles.items() if role is Role.AGENT})
    if voters and new and count % 2 == 0:
        warnings += (f"the cluster will have {even_voters(count, agents)}",)
    elif not new:
        own = {node.config.vm_name for node in nodes if node.config.is_enabled}
        warnings += _with_one_server(plan.k3s, agents) or _without_reserve(plan.k3s, own, agents)
    return plan._replace(nodes=nodes, warnings=warnings)


def _new_servers(nodes: Sequence[NodePlan], k3s: K3sFacts) -> list[NodePlan]:
    """The nodes whose VM would become a k3s server."""
    roles = assign([node for node in nodes if node.ends_running], k3s.nodes)
    return [
        node
        for node in nodes
        if roles.get(node.name) is Role.SERVER and k3s.node(node.config.vm_name) not in k3s.voters
    ]


def _without_second_server(nodes: tuple[NodePlan, ...], k3s: K3sFacts) -> tuple[NodePlan, ...]:
    """Keep a VM that was to be replaced by the second voting server, if the third one cannot be made now."""
    new = _new_servers(nodes, k3s)
    failed = [
        node
        for node in nodes
        if node.problem and node.config.role is Role.SERVER and k3s.node(node.config.vm_name) not in k3s.voters
    ]
    if not (len(k3s.voters) == len(new) == 1 and new[0].action is Action.REPLACE and failed):
        return nodes
    why = "it would be one of only two voting servers, and k3s stops if either fails"
    cure = f"fix {failed[0].name} first, whose VM was to be the third"
    problem = Problem(f"{new[0].facts.vm_title} is not replaced", why, cure)
    return tuple(node.dropped(problem) if node is new[0] else node for node in nodes)


def possible_servers(
    configs: Iterable[NodeConfig], k3s: K3sFacts, joining: Container[str] = ()
) -> tuple[NodeConfig, ...]:
    """The nodes whose VM is a Ready agent, or is `joining` as one, and need not be one by K3S_ROLE_n."""

    def is_agent(config: NodeConfig) -> bool:
        member = k3s.node(config.vm_name)
        return config.name in joining if member is None else member.is_ready and not member.is_server

    free = (config for config in configs if config.is_enabled and config.role is Role.AUTO)
    return tuple(sorted(filter(is_agent, free), key=lambda config: config.number))


def making_servers(agents: Sequence[NodeConfig], count: int) -> str:
    """The command that makes servers of the first `count` agents; empty if there are not as many."""
    chosen = agents[:count]
    if len(chosen) < count:
        return ""
    settings = (f"{node.key('K3S_ROLE')}=server" for node in chosen)
    return " ".join([*settings, command(*(f"--replace {node.vm_name}" for node in chosen))])


def _with_one_server(k3s: K3sFacts, agents: Sequence[NodeConfig]) -> tuple[str, ...]:
    """The warning that the cluster depends on one machine, as where a home has grown node by node."""
    missing = WANTED_VOTERS - 1
    remedy = making_servers(agents, missing)
    if len(k3s.voters) != 1 or not remedy:
        return ()
    names = " and ".join(node.vm_name for node in agents[:missing])
    return (
        f"k3s has one server, {k3s.voters[0].name}, and stops working while that is down; to make {names} anew as "
        f"servers too, {FILES_STAY}: {remedy}",
    )


def _without_reserve(k3s: K3sFacts, own: Container[str], agents: Sequence[NodeConfig]) -> tuple[str, ...]:
    """The warning that etcd loses its quorum with the next server that fails. What fails in `own` VMs is reported."""
    down = [voter.name for voter in k3s.voters if voter not in k3s.healthy_voters]
    if len(k3s.voters) == 2 and not down:
        return (f"the cluster has {even_voters(2, agents)}",)
    if not down or len(k3s.healthy_voters) > len(k3s.voters) // 2 + 1 or any(name in own for name in down):
        return ()
    names = f"{' and '.join(down)} {'is' if len(down) == 1 else 'are'} down"
    return (
        f"{names}, and k3s stops working if one more server fails; if the machine runs, journalctl -u k3s there says "
        f"why; only if it is gone for good: kubectl delete node {' '.join(down)}",
    )


FILES_STAY = "while your files there stay on the old disk"
TO_BECOME_SERVER = "K3S_ROLE_n=server, and --replace NAME if the VM is an agent already"


def making_third(agents: Sequence[NodeConfig]) -> str:
    """How to have a third server, and what that does to the files in its VM."""
    remedy = making_servers(agents, 1)
    return f"made anew, {FILES_STAY}: {remedy}" if remedy else TO_BECOME_SERVER


def even_voters(count: int, agents: Sequence[NodeConfig]) -> str:
    """The text of the warning about an even number of etcd voters; `agents` could become servers."""
    if count == 2:
        return (
            f"2 voting servers: if either fails, it stops working; a third one makes it safe ({making_third(agents)}); "
            "without a third node, K3S_ROLE_n=agent for one of them, and --replace NAME if it is a server already"
        )
    return f"{count} voting servers: it stops working if {count // 2} of them fail, as with {count - 1}"


def _checked(node: NodePlan, nodes: Sequence[K3sNode]) -> NodePlan:
    problem = without_etcd(node, nodes) if node.config.role is Role.SERVER else None
    return node.dropped(problem) if problem else node


def _with_labels(node: NodePlan, nodes: Sequence[K3sNode]) -> NodePlan:
    vm = node.facts.vm if node.was_running else None
    member = next((one for one in nodes if vm and one.is_ready and one.system_uuid == vm.config.uuid), None)
    return node._replace(labels=missing_labels(node.config, member)) if member else node


def without_etcd(node: NodePlan, nodes: Sequence[K3sNode]) -> Problem | None:
    """Why the VM cannot become a server; None if the cluster has etcd, or a database that its servers share."""
    if not nodes or any(one.is_etcd or k3s_config.DATASTORE in (one.settings or ()) for one in nodes):
        return None
    what = f"{node.config.vm_name} cannot become a k3s server"
    cure = f"set {node.config.key('K3S_ROLE')}=agent"
    if all(one.settings is None for one in nodes if one.is_server):
        return Problem(what, "the cluster has no etcd of its own, and takes agents only", cure)
    return Problem(
        what,
        "the cluster keeps its data in SQLite, and takes agents only",
        f"{cure}, or convert the first server to etcd (cluster-init; its own admin's decision)",
    )


def unchanged_role(plan: NodePlan, current: Role) -> Problem | None:
    """The problem to report if K3S_ROLE_n differs from a member's current role, which is not changed."""
    wanted = plan.config.role
    key = plan.config.key("K3S_ROLE")
    name = plan.config.vm_name
    if wanted in (Role.AUTO, current) or plan.rule in (Rule.ASKED, Rule.FORCED):  # why that failed is told already
        return None
    return Problem(
        f"{name} stays what it is in the cluster ({current.value})",
        f"{key}={wanted.value}, and a member keeps the role that it has",
        f"to make it anew as {wanted.value}, {FILES_STAY}: {command(f'--replace {name}')}; otherwise set "
        f"{key}={current.value}",
    )


def with_article(role: Role) -> str:
    return "a server" if role is Role.SERVER else "an agent"


# --- the roles of this run --------------------------------------------------------------------------------------------


@dataclass(slots=True)
class RoleAssignment:
    """The role of each VM in this run; reassigns roles when a join fails. Thread-safe."""

    progress: Callable[[str], None]
    _roles: dict[str, Role] = field(default_factory=dict)
    _plan: tuple[NodePlan, ...] = ()
    _replaced_tags: dict[str, str] = field(default_factory=dict)
    _started: set[str] = field(default_factory=set)
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def prepare(self, plan: Plan) -> None:
        """Note all VMs that will be running, so that their roles can be decided together."""
        self._plan = tuple(node for node in plan.nodes if node.ends_running)

    @property
    def has_started_vms(self) -> bool:
        """Does this run start any VM that was there? It may be a server that k3s needs to answer."""
        there = (plan for plan in self._plan if plan.action is not Action.CREATE and not plan.facts.is_half_made)
        return any(plan.is_write for plan in there)

    @property
    def with_data_disk(self) -> set[str]:
        """The nodes whose VM has its k3s on a data disk."""
        return {plan.name for plan in self._plan if plan.facts.vm and is_in_use(plan.facts.vm.config)}

    @property
    def has_new_server(self) -> bool:
        """Has any server started to join in this run?"""
        return Role.SERVER in {self._roles.get(name) for name in self._started}

    def note_role(self, uuid: str, tag: str) -> None:
        """Note the role tag of a VM that is about to be replaced."""
        self._replaced_tags[uuid] = tag

    def exclude(self, node: NodePlan) -> None:
        """Leave out a node that has no running VM after all. No effect once roles are assigned."""
        with self._lock:
            self._plan = tuple(plan for plan in self._plan if plan.name != node.name)

    def begin(self, plan: NodePlan, nodes: Callable[[], Sequence[K3sNode]]) -> Role:
        """The node's role, which is final now that its VM starts to join. `nodes` is called only the first time."""
        with self._lock:
            if not self._roles:
                self._roles = assign(self._plan, nodes(), self._replaced_tags)
            self._started.add(plan.name)
            return self._roles[plan.name]

    def reassign_failed(self, failed: NodePlan) -> None:
        """If the failed node was to be a server, make one of the agents that have not started yet a server instead."""
        with self._lock:
            self._started.add(failed.name)
            if not self._roles:
                self.exclude(failed)
                return
            if self._roles.get(failed.name) is Role.SERVER:
                self._assign_next(Role.SERVER, f"in place of {failed.name}")

    def keep(self, plan: NodePlan, role: Role) -> None:
        """Note that the node has this role already, and pass the role planned for it on to another node."""
        with self._lock:
            planned = self._roles[plan.name]
            self._roles[plan.name] = role
            if planned is not role:
                self._assign_next(planned, f"since {plan.config.vm_name} is {with_article(role)} already")

    def settle_for_agent(self, plan: NodePlan) -> None:
        """Note that the node cannot be a server. No other one becomes it instead: it would lack the same."""
        with self._lock:
            self._roles[plan.name] = Role.AGENT

    def _assign_next(self, role: Role, why: str) -> None:
        """Give the role to a node that has not started yet: the first for a server, the last for an agent."""
        plans = self._plan if role is Role.SERVER else tuple(reversed(self._plan))
        chosen = next((plan for plan in plans if self._is_free(plan) and self._roles[plan.name] is not role), None)
        if chosen:
            self._roles[chosen.name] = role
            self.progress(f"{chosen.config.vm_name}: becomes {with_article(role)} {why}")

    def _is_free(self, plan: NodePlan) -> bool:
        """Can the role still change? Not once the join has started, nor for a VM or role that was there before."""
        return plan.name not in self._started and plan.config.role is Role.AUTO and not plan.facts.vm
