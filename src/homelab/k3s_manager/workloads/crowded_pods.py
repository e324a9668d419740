"""Finds the pods of CoreDNS or Traefik that should run elsewhere. Pure.

While a Node is deleted, as in a restore, its pod moves in with another. Kubernetes never moves it back.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from homelab.errors import Problem, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.workloads.system_pods import PodGroup, is_ready
from homelab.k3s_manager.workloads.system_replicas import list_eligible_nodes
from homelab.model import K3sNode


class Crowding(NamedTuple):
    """What is wrong, and the pods to delete so that Kubernetes places them again."""

    what: str
    spare_pods: Sequence[str]

    @property
    def deletion(self) -> tuple[str, ...]:
        """The arguments for kubectl."""
        return ("-n", "kube-system", "delete", "pod", *self.spare_pods)

    @property
    def problem(self) -> Problem:
        cure = run_hint("To let Kubernetes spread them again, run:", f"kubectl {' '.join(self.deletion)}")
        return Problem(self.what, cure=cure)


def find_crowding(
    group: PodGroup, pods: Sequence[KubeObject], nodes: Sequence[K3sNode], hosts: Mapping[str, str]
) -> Crowding | None:
    """Return the crowding of pods that share a node or host while another has none, or None if they are spread.

    `hosts` has the host of each node that works. A pod that is still starting counts, but a ready one is kept in
    preference to it.
    """
    with parse_errors_for("a pod"):
        placed = [pod for pod in group.select(pods) if pod["spec"].get("nodeName") in hosts]
        nodes_by_pod = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in sorted(placed, key=is_ready)}
        ready = {pod["metadata"]["name"] for pod in placed if is_ready(pod)}

    # Each node keeps its last pod, and the ready pods were sorted last.
    kept_by_node = {node: pod for pod, node in nodes_by_pod.items()}
    spare = sorted(nodes_by_pod.keys() - kept_by_node.values())
    free_nodes = [node.name for node in list_eligible_nodes(nodes) if node.name not in kept_by_node]
    if spare and free_nodes:
        return Crowding(f"{free_nodes[0]} has no {group.title} pod, while another node has several", spare)

    used_hosts = {hosts[node] for node in kept_by_node}
    if len(ready) > 1 and len(used_hosts) == 1 and any(hosts[node] not in used_hosts for node in free_nodes):
        # There is only one host to name, and deleting any one of the ready pods will do.
        return Crowding(f"all ready pods of {group.title} are on the host {min(used_hosts)}", [max(ready)])
    return None


def map_hosts(nodes: Sequence[K3sNode], hosts_of_vms: Mapping[str, str]) -> dict[str, str]:
    """Return the Proxmox host of each working k3s node. A machine that is not in `.env` is its own host."""
    working = (node.name for node in nodes if node.is_ready and not node.is_stopped_on_purpose)
    return {name: hosts_of_vms.get(name, name) for name in working}
