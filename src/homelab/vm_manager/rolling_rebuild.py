"""VMs that run get their new systems in turn: an image that does not boot, or a failed join, costs one member."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from homelab.context import Context
from homelab.errors import HomelabError, Problem
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster import disruption
from homelab.k3s_manager.cluster.rolling import Turn, take_turns
from homelab.model import NodePlan
from homelab.runtime.invocation import command
from homelab.vm_manager.manager import VmManager


def replace_in_turn(
    context: Context, vms: VmManager, nodes: Sequence[NodePlan], work: Callable[[NodePlan], None]
) -> None:
    """Have `work` carry out each node's plan. Once a new system has failed, the other VMs are kept.

    A VM that was named waits until the cluster is well again, unless it was not well before: the run may be its repair.
    """
    k3s = vms.k3s
    request = context.config.request
    before = _workloads_if_well(k3s, nodes[0]) if len(nodes) > 1 and context.config.k3s.is_join_wanted else None

    def replace(node: NodePlan) -> bool:
        work(node)
        return not (node.name in vms.replacer.rebuilder.begun and context.result.has_failed(node.name))

    def turn(node: NodePlan) -> Turn:
        if before is None or node is nodes[0] or not request.for_vm(node.config.number).has_operation:
            return Turn(node.name, partial(replace, node))
        reasons_to_wait = partial(disruption.reasons_to_wait, k3s.servers, node.config.vm_name, before)
        return Turn(node.name, partial(replace, node), reasons_to_wait)

    begun, error = take_turns(context, list(map(turn, nodes)))
    for node in nodes[begun:]:
        is_interrupted = context.journal.interruption.is_requested  # which the work on each node reports
        work(node if is_interrupted else node.dropped(_why_kept(node, nodes[begun - 1], error)))


def _workloads_if_well(k3s: K3sManager, first: NodePlan) -> Mapping[str, int] | None:
    with suppress(HomelabError):
        if not disruption.reasons_to_wait(k3s.servers, first.config.vm_name, {}):
            return disruption.read_ready_pods(k3s.servers)
    return None


def _why_kept(node: NodePlan, last: NodePlan, error: HomelabError | None) -> Problem:
    what = f"{node.facts.vm_title} is not replaced"
    name = last.config.vm_name
    if error is None:
        return Problem(
            what, f"the replacement of {name} has failed, and this one may fail too", f"fix {last.name} first"
        )
    cure = f"when that has ended, or all the same: {command(f'--replace {node.config.vm_name}')}"
    return Problem(what, f"{error.what} since the replacement of {name}: {error.why}", cure)
