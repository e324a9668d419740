"""Finds the k3s nodes that are Ready although their VM is down, and waits until k3s has noticed."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from homelab.context import Context
from homelab.errors import Failed
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.server_pool import NOT_READY_DELAY_S
from homelab.model import K3sFacts, NodeFacts, VmFacts
from homelab.runtime.clock import Timer, show_timer

RECENT_BOOT_S = 300
"""If a VM has been up for less than this, k3s may have been down and a Ready status may be stale."""


def find_live_copy(vm: VmFacts, cluster: K3sFacts) -> str:
    """Return the name of a stopped VM's Node if it is Ready, which means that a copy runs elsewhere, or "".

    A copy has the same Node because a restored backup keeps the system UUID. A Node that `stop` has marked as stopped
    does not count, because that mark would no longer apply if a copy had booted.
    """
    nodes = [node for node in cluster.nodes_of(vm) if not node.is_stopped_on_purpose and not vm.is_running]
    return next((node.name for node in nodes if node.is_ready), "")


def list_silent_nodes(k3s: K3sManager, nodes: Sequence[NodeFacts], cluster: K3sFacts) -> list[str]:
    """Return the Ready Nodes that have stopped reporting. k3s is asked only if a VM has just booted."""
    running = [node.vm for node in nodes if node.vm and node.vm.is_running]
    if not any(vm.status.uptime_s < RECENT_BOOT_S for vm in running):
        return []

    ready = {member.name for vm in running for member in cluster.nodes_of(vm) if member.is_ready}
    return [name for name in sorted(ready) if _is_silent(k3s, name)]


def _is_silent(k3s: K3sManager, name: str) -> bool:
    """Return whether the Node's machine has stopped reporting to k3s, or False if that is unknown."""
    with suppress(Failed, ValueError):
        return k3s.servers.is_silent(name)
    return False


def wait_for_node_status(
    context: Context, k3s: K3sManager, cluster: K3sFacts, seemingly_ready: Callable[[K3sFacts], Sequence[str]]
) -> K3sFacts:
    """Wait until k3s has noticed which VMs are down, and return its facts.

    The Node of a stopped VM stays Ready for up to a minute. `seemingly_ready` names such Nodes.
    """
    started_at = context.clock.now()
    deadline = started_at + NOT_READY_DELAY_S
    while (stale_nodes := sorted(filter(None, seemingly_ready(cluster)))) and context.clock.now() < deadline:
        step = f"waiting for k3s to update the status of {' and '.join(stale_nodes)}"
        with show_timer(Timer(step, started_at, NOT_READY_DELAY_S)):
            context.clock.sleep(10.0)
            cluster = k3s.observe()
    return cluster
