"""Gives each VM its final verdict, by comparing what Proxmox says with what k3s says."""

from collections.abc import Sequence

from homelab.context import Context
from homelab.context.vm_inventory import VmInventory
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.health_checker.checker.stale_nodes import find_live_copy, list_silent_nodes
from homelab.health_checker.hosts import dead_hosts
from homelab.health_checker.risks import RiskAssessor
from homelab.health_checker.vms import clones, restored_servers
from homelab.health_checker.vms.absent_vms import confirm_absence
from homelab.health_checker.vms.power_history import TASK_HISTORY_LIMIT
from homelab.health_checker.vms.power_reader import PowerReader
from homelab.health_checker.vms.vm_lookup import unknown_node
from homelab.k3s_manager import K3sManager
from homelab.model import RESTORING_TASKS, TAG_KEEP, DataDisk, K3sFacts, NodeFacts, Obstacle, Verdict, VmFacts
from homelab.model.settings import NodeConfig, Operation, StoppedVm
from homelab.planning.downtime import is_server
from homelab.planning.servers.restored_servers import Judgement, Way, is_restored
from homelab.planning.specification import data_disk


class K3sJudge:
    """Adds a VM's k3s membership, and the risks of replacing it, to the facts from Proxmox. Read-only."""

    def __init__(self, context: Context, k3s: K3sManager, assessor: RiskAssessor) -> None:
        self._context = context
        self._k3s = k3s
        self._assessor = assessor
        self._pve = context.pve
        self._config = context.config

    def list_stale_nodes(self, nodes: Sequence[NodeFacts], cluster: K3sFacts) -> list[str]:
        """Return the Nodes that are Ready although their VM is off, or has been unresponsive since a restart.

        The list also has an empty string for each VM without a live copy.
        """
        silent = list_silent_nodes(self._k3s, nodes, cluster)
        return [*(self._find_live_copy(node, cluster) for node in nodes), *silent]

    def judge(self, node: NodeFacts, cluster: K3sFacts, inventory: VmInventory, etcd: Judgement | None) -> NodeFacts:
        """Return the node's facts with its final verdict. `etcd` is the judgement on restored servers, if any."""
        if node.vm:
            return self._judge_existing(node, cluster, inventory, etcd)
        if node.verdict in (Verdict.UNREACHABLE, Verdict.UNKNOWN):
            return dead_hosts.add_advice(self._context, node, cluster, inventory)
        return confirm_absence(self._context, node, cluster, inventory) if self._may_create(node) else node

    def _judge_existing(
        self, node: NodeFacts, cluster: K3sFacts, inventory: VmInventory, etcd: Judgement | None
    ) -> NodeFacts:
        """Return the first reason to leave the VM unchanged, or else add its membership and the risks of a rebuild."""
        node = node._replace(joined_as=self._find_k3s_name(node.found, cluster))
        if problem := self._find_clone_problem(node.found, cluster, inventory):
            return unknown_node(node.config, problem)
        if node.obstacle is Obstacle.DISKS_ELSEWHERE:
            return node

        node = _mark_stale_etcd_data(node, cluster, etcd)
        if etcd and self._must_be_held(node, etcd):
            return restored_servers.hold(node, etcd)

        if copy := self._find_live_copy(node, cluster):
            return _with_live_copy(node, copy)

        recorded_disk = None if _has_trusted_data(node, etcd) else node.past.data_disk
        if recorded_disk and (problem := self._find_data_disk_problem(node, recorded_disk, cluster)):
            return node._replace(verdict=Verdict.UNKNOWN, reason=str(problem), cure=problem.cure, obstacle=None)

        if node.verdict is Verdict.HEALTHY and (reason := why_not_member(node.found, cluster)):
            node = node._replace(verdict=Verdict.JOINING, reason=reason)
        return self._add_risks(node, cluster, inventory) if self._may_delete(node) else node

    def _find_live_copy(self, node: NodeFacts, cluster: K3sFacts) -> str:
        """Return the result of `find_live_copy`, or "" for a VM that this run will neither start nor replace."""
        if not node.is_down or not node.config.is_enabled or not self._may_delete(node):
            return ""
        is_named = self._is_replacement_requested(node.config)
        if not is_named and (TAG_KEEP in node.found.config.tags or self._config.policy.stopped_vm is StoppedVm.KEEP):
            return ""
        return find_live_copy(node.found, cluster)

    def _must_be_held(self, node: NodeFacts, etcd: Judgement) -> bool:
        """Return whether this is a restored server that must not start, and that is not about to join again."""
        if node.config.vm_name not in etcd.held:
            return False
        return etcd.way is not Way.REJOIN or not self._is_rejoin_requested(node)

    def _add_risks(self, node: NodeFacts, cluster: K3sFacts, inventory: VmInventory) -> NodeFacts:
        node = self._assessor.of_node(node, cluster)
        return node._replace(
            risk_assessment=node.risk_assessment
            and node.risk_assessment._replace(name_lookup_problem=inventory.name_problem)
        )

    def _find_k3s_name(self, vm: VmFacts, cluster: K3sFacts) -> str:
        """Return the name of the VM's Node, or "". While k3s is down, earlier runs provide the names of its servers."""
        if cluster.failed_to_answer and vm.config.uuid in cluster.known_servers and (known := self._k3s.servers.known):
            uuid = vm.config.uuid
            return next((server.name for server in known.servers if server.uuid == uuid and uuid != ""), "")
        member = cluster.node_of(vm)
        return member.name if member else ""

    def _is_rejoin_requested(self, node: NodeFacts) -> bool:
        """Return whether the user asks, or has asked, for a rebuild after which the VM joins as a new node."""
        if node.past.unfinished_rebuild:
            return node.past.unfinished_rebuild.boot_id != ""
        return self._config.request.for_vm(node.config.number).operation is Operation.REBUILD

    def _find_clone_problem(self, vm: VmFacts, cluster: K3sFacts, inventory: VmInventory) -> Problem | None:
        """Return the problem of a VM with a clone. There is none if the k3s node of this name has the VM's UUID."""
        own_node = cluster.node(vm.config.name.lower())
        if own_node and own_node.system_uuid == vm.config.uuid:
            return None
        return clones.find_clone_problem(self._pve, vm, inventory, {block.vm_name for block in self._config.nodes})

    def _find_data_disk_problem(self, node: NodeFacts, known: DataDisk, cluster: K3sFacts) -> Problem | None:
        """Return the problem with the VM's data disk, if there is one to report. `known` is the disk as last seen.

        Return None for a VM that this run must rebuild, and for one whose k3s is healthy again. A healthy VM that was
        restored without its data disk is still reported, because it would be kept off after its next stop.
        """
        vm = node.found
        is_shared = node.has_stale_etcd_data or cluster.is_shared_by(vm)
        is_named = self._is_replacement_requested(node.config) and data_disk.has_restored_data_disk(vm.config)
        is_resumed = node.verdict is Verdict.UNFINISHED and (
            node.past.unfinished_rebuild or not node.has_stale_etcd_data
        )
        if is_resumed or is_named or self._config.request.for_vm(node.config.number).force:
            return None

        # Check without the time of a restore first, because reading that time costs requests.
        is_healthy = vm.is_running and not why_not_member(vm, cluster) and not is_shared
        has_problem = data_disk.find_data_problem(vm, known, None, is_shared=is_shared) is not None
        if not has_problem or (is_healthy and data_disk.find_data_drive(vm.config)):
            return None

        # The tasks say when the VM was last restored, which shows whether its disk comes from a backup.
        tasks = or_none(lambda: self._pve.tasks(vm.node, vmid=vm.vmid, limit=TASK_HISTORY_LIMIT)) or ()
        all_tasks = PowerReader(self._context).add_tasks_of_earlier_hosts(vm, tasks)
        restored_at = max((task.start_time for task in all_tasks if task.kind in RESTORING_TASKS), default=None)
        if is_healthy and not data_disk.is_from_backup(vm.config, known, restored_at):
            return None
        return data_disk.find_data_problem(vm, known, restored_at, is_shared=is_shared)

    # --- what this run may do ------------------------------------------------------------------------------

    def _is_replacement_requested(self, node: NodeConfig) -> bool:
        """Return whether the user requested an operation on this node's VM, for example with --replace."""
        return self._config.request.for_vm(node.number).has_operation

    def _may_create(self, node: NodeFacts) -> bool:
        """Return whether this run could create a VM on the node without a configured VMID_n."""
        node_config = node.config
        is_selected = node_config.is_enabled and self._config.request.includes_vm(node_config.number)
        return is_selected and node_config.vmid is None

    def _may_delete(self, node: NodeFacts) -> bool:
        """Return whether this run could delete or rebuild the VM, so that the risks have to be known."""
        if not self._config.request.includes_vm(node.config.number):
            return False
        return (
            node.is_down
            or node.verdict is Verdict.UNFINISHED
            or (
                node.is_changeable
                and (node.past.is_moving_data_for_rebuild or self._is_replacement_requested(node.config))
            )
        )


def _has_trusted_data(node: NodeFacts, etcd: Judgement | None) -> bool:
    """Return whether the VM is a restored server whose data disk the cluster can continue from."""
    if etcd is None or node.config.vm_name not in etcd.trusted:
        return False
    return data_disk.find_data_drive(node.found.config) is not None


def _mark_stale_etcd_data(node: NodeFacts, cluster: K3sFacts, etcd: Judgement | None) -> NodeFacts:
    """Mark a restored server whose etcd data may disagree with that of the other servers."""
    if etcd and node.config.vm_name in etcd.held:
        return node._replace(has_stale_etcd_data=True)

    is_accepted = etcd is not None and etcd.way is Way.ACCEPT and _has_trusted_data(node, etcd)
    if is_accepted or not is_restored(node):
        return node

    has_other_members = cluster.is_shared_by(node.found) or (etcd is not None and is_server(node, cluster))
    return node._replace(has_stale_etcd_data=has_other_members)


def _with_live_copy(node: NodeFacts, k3s_name: str) -> NodeFacts:
    """Return the facts of a stopped VM that must stay off, because its k3s node is still Ready."""
    reason = (
        f"{node.reason}, but its k3s node is Ready: either it has only just stopped, or a copy of it is "
        "running elsewhere"
    )
    cure = join_hints(
        "Try again in a minute.",
        run_hint(
            "If the k3s node is still Ready, find out where the copy is running:",
            f"kubectl get node {k3s_name} -o wide",
        ),
    )
    return node._replace(verdict=Verdict.UNKNOWN, reason=reason, cure=cure, is_changeable=False)


def why_not_member(vm: VmFacts, cluster: K3sFacts) -> str:
    """Return why a running VM is not a Ready Node, matched by UUID. Return "" if it is, or k3s is not configured."""
    if not cluster.is_wanted:
        return ""
    if cluster.problem:
        return f"running; {cluster.problem.what}"
    node = cluster.node_of(vm) or cluster.node(vm.config.name.lower())
    if node is None:
        return "running, not in k3s yet"
    if node.system_uuid != vm.config.uuid:
        return f"running; the k3s node {node.name} belongs to another machine"
    return "" if node.is_ready else f"running; the k3s node {node.name} is not Ready"
