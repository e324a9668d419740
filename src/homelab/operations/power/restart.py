"""Restarts the VMs that the user names, one at a time."""

from collections.abc import Sequence
from functools import partial

from homelab.context import Context
from homelab.context.prompts import Question
from homelab.errors import NodeFailed
from homelab.k3s_manager import K3sManager
from homelab.model import Action, Facts, NodeFacts, NodePlan, Verdict
from homelab.operations import runner
from homelab.operations.power import selection
from homelab.operations.runner import Procedure
from homelab.planning.downtime import count_remaining_servers, describe_outage, find_rolling_blocker, is_server
from homelab.report.text import Conclusion
from homelab.vm_manager.restart import Restart, VmRestarter


def restart_vms(context: Context, names: Sequence[str], *, is_confirmed: bool) -> int:
    """Restart the named VMs, or all of them without `names`, and return the exit code."""
    return runner.run(context, "restart", partial(_plan_restart, context, names), is_confirmed=is_confirmed)


def _plan_restart(context: Context, names: Sequence[str]) -> Procedure:
    k3s = K3sManager(context)
    facts = selection.observe(context, k3s)
    nodes = selection.select_vms(context, facts, "restart", names)
    nodes = [node for node in nodes if names or (node.config.is_enabled and not node.is_kept_off)]
    nodes.sort(key=lambda node: (node.verdict is Verdict.HEALTHY, not is_server(node, facts.k3s)))
    is_repair = all(node.verdict is Verdict.JOINING for node in nodes) and not facts.k3s.is_stopped_on_purpose
    if not is_repair and (blocker := find_rolling_blocker(facts.nodes)):
        raise NodeFailed("nothing was restarted", blocker.why, blocker.cure)
    for node in nodes:
        selection.require_startable(context, k3s, node, "restart")
    restarts = [
        Restart(NodePlan(node, Action.KEEP, node.reason), skips_gate=_skips_gate(node, nodes, facts)) for node in nodes
    ]
    outages = list(filter(None, (describe_outage([node], facts) for node in nodes)))
    return Procedure(
        work=partial(VmRestarter(context, k3s).restart_all, restarts) if restarts else None,
        plan=outages,
        confirmation=Question("Restart anyway?") if outages else None,
        preview=partial(selection.describe_dry_run, context, "restart", nodes),
        conclude=partial(context.report.finish, Conclusion("Restarted" if restarts else "Nothing to restart")),
    )


def _skips_gate(node: NodeFacts, selected: Sequence[NodeFacts], facts: Facts) -> bool:
    """Return whether the restart may be the VM's repair, or the user accepts that another server is down."""
    healthy, total = count_remaining_servers((), facts.k3s)
    accepts_outage = len(selected) == 1 and healthy < total and describe_outage([node], facts) != ""
    return node.verdict is not Verdict.HEALTHY or accepts_outage
