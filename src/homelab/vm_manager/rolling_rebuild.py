"""Rebuilds running VMs one at a time, so that a bad image or a failed join costs only one k3s node."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from homelab.context import Context
from homelab.errors import HomelabError, Problem, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster import disruption
from homelab.k3s_manager.cluster.rolling import RollingStep, run_rolling
from homelab.model import NodePlan
from homelab.runtime.invocation import command
from homelab.vm_manager.manager import VmManager


def run_rolling_rebuild(
    context: Context, vms: VmManager, nodes: Sequence[NodePlan], work: Callable[[NodePlan], None]
) -> None:
    """Call `work` for each node in order. After a rebuild fails, the remaining VMs are kept.

    A VM that was requested by name waits until the cluster is healthy again. It does not wait if the cluster was
    already unhealthy, because the run may be the repair.
    """
    k3s = vms.k3s
    request = context.config.request
    ready_pods = _ready_pods_if_healthy(k3s, nodes[0]) if len(nodes) > 1 and context.config.k3s.is_join_wanted else None

    def replace(node: NodePlan) -> bool:
        work(node)
        return not (node.label in vms.rebuild_workflow.swapper.begun and context.result.has_failed(node.label))

    def build_step(node: NodePlan) -> RollingStep:
        if ready_pods is None or node is nodes[0] or not request.for_vm(node.config.number).has_operation:
            return RollingStep(node.label, partial(replace, node))
        reasons_to_wait = partial(disruption.reasons_to_wait, k3s.servers, node.config.vm_name, ready_pods)
        return RollingStep(node.label, partial(replace, node), reasons_to_wait)

    started_count, error = run_rolling(context, list(map(build_step, nodes)))
    for node in nodes[started_count:]:
        is_interrupted = context.journal.interruption.is_requested  # `work` reports this for each node
        work(node if is_interrupted else node.dropped(_not_rebuilt_problem(node, nodes[started_count - 1], error)))


def _ready_pods_if_healthy(k3s: K3sManager, first: NodePlan) -> Mapping[str, int] | None:
    with suppress(HomelabError):
        if not disruption.reasons_to_wait(k3s.servers, first.config.vm_name, {}):
            return disruption.read_ready_pods(k3s.servers)
    return None


def _not_rebuilt_problem(node: NodePlan, last: NodePlan, error: HomelabError | None) -> Problem:
    what = f"{node.facts.vm_title} was not rebuilt"
    name = last.config.vm_name
    if error is None:
        return Problem(
            what,
            f"the rebuild of {name} failed, and this one could fail too",
            f"Fix the problem on {last.label} first.",
        )
    cure = run_hint(
        "When the cluster has recovered, or to rebuild the VM anyway, run:", command("rebuild", node.config.vm_name)
    )
    return Problem(what, f"{error.what} after the rebuild of {name}: {error.why}", cure)
