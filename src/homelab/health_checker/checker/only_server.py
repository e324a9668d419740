"""Notices an only k3s server whose Node is Ready, although its kubelet has stopped reporting.

Only a k3s that stays up marks a silent Node as NotReady. An only server in a crash loop answers for seconds at a time,
so its Node stays Ready for ever. The Lease that its kubelet renews every 10 s shows the truth.
"""

from collections.abc import Sequence

from homelab.errors import FORBIDDEN, Failed, Misunderstood, Problem, Refused
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.parsers import parse_heartbeat
from homelab.k3s_manager.cluster.server_pool import NOT_READY_DELAY_S
from homelab.model import K3sFacts, K3sNode, NodeFacts
from homelab.planning.advice.k3s_log import suggest_log
from homelab.runtime.clock import Clock

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


class OnlyServerWatch:
    """Follows the heartbeat of the only server during one observation, if that server is one of the `nodes`."""

    def __init__(self, k3s: K3sManager, nodes: Sequence[NodeFacts], clock: Clock) -> None:
        self._k3s = k3s
        self._running = [node for node in nodes if node.vm and node.vm.is_running]
        self._clock = clock
        self._first_heartbeat: float | None = None
        self._silent: NodeFacts | None = None
        """The server, if it was silent at the last look."""

    def list_silent(self, cluster: K3sFacts) -> list[str]:
        """Return the name of the only server if it is Ready without a recent heartbeat. That takes one request."""
        self._silent = None
        for node in self._running:
            member = cluster.node_of(node.found)
            if member and member.is_ready and cluster.is_only_server(node.found) and self._is_silent(member):
                self._silent = node
                return [member.name]
        return []

    def judge(self, cluster: K3sFacts) -> K3sFacts:
        """Return the cluster, or an outage if its server was still silent at the last look."""
        if self._silent is None:
            return cluster
        name = self._silent.config.vm_name
        why = f"the only server {name} answers, but its kubelet has stopped reporting"
        problem = Problem("k3s is not working", why, suggest_log(name, "k3s"))
        return cluster._replace(problem=problem, nodes=(), known_servers=(self._silent.found.config.uuid,))

    def _is_silent(self, member: K3sNode) -> bool:
        try:
            heartbeat = parse_heartbeat(self._k3s.list_objects(LEASES), member.name)
        except Misunderstood:
            return False
        except Failed as error:  # unless the kubeconfig's user may not read Leases, k3s may just have exited again
            return not (isinstance(error, Refused) and error.status == FORBIDDEN)
        if heartbeat is None:
            return False

        self._first_heartbeat = self._first_heartbeat or heartbeat
        if heartbeat != self._first_heartbeat:  # it reports, even if its clock is behind
            return False
        return self._clock.now() - heartbeat > NOT_READY_DELAY_S
