"""Says how to spread the servers again, once there is a new host after a recovery has put two on one. Read-only."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.k3s_manager.nodes.roles import find_critical_hosts
from homelab.model import TAG_SERVER, K3sFacts, NodeFacts, VmRow
from homelab.model.k3s import has_quorum
from homelab.model.settings import Config
from homelab.moves.relocation import plan_relocation
from homelab.runtime.invocation import command


class MoveAdvice(NamedTuple):
    """The move after which the cluster survives the loss of any host."""

    vm_name: str
    host: str
    obstacle: Problem | None = None
    """Why `move` would refuse it."""

    @property
    def command(self) -> str:
        return command("move", self.vm_name, self.host)


def advise_move(
    context: Context, nodes: Sequence[NodeFacts], cluster: K3sFacts, among: Collection[str] | None = None
) -> MoveAdvice | None:
    """Return a move to a host without a server, if one move is enough. `among` limits the choice of hosts.

    If `move` would refuse every such move, return the first with its obstacle.
    """
    names = {voter.name for voter in cluster.voters}
    servers = [node for node in nodes if node.vm and node.k3s_name in names]
    critical_hosts = find_critical_hosts(nodes, cluster)
    crowded = [node for node in servers if node.found.node in critical_hosts]
    if len(crowded) < 2 or not cluster.works_with(len(names) - len(crowded) + 1, len(names)):
        return None

    unfit = {node.found.node for node in servers} | {one.pve_host for one in context.config.nodes if one.is_often_off}
    members = context.cluster.members if context.cluster else ()
    hosts = [one for one in members if one.is_online and one.name not in unfit and (among is None or one.name in among)]

    refused = []
    # The recovered VM comes first. Its name still ends in that of its dead host.
    for node in sorted(crowded, key=lambda node: node.config.vm_name.endswith(f"-{node.found.node}")):
        for host in hosts:
            advice = MoveAdvice(node.config.vm_name, host.name)
            try:
                plan_relocation(context, node, host)
            except Failed as error:
                refused.append(advice._replace(obstacle=error.problem))
            else:
                return advice
    return next(iter(refused), None)


def find_shared_host(config: Config, rows: Iterable[VmRow]) -> str:
    """Return the host that has one server too many for the cluster to survive its loss, or "". k3s is not asked."""
    names = {block.vm_name for block in config.nodes if block.is_enabled}
    counts = Counter(row.node for row in rows if TAG_SERVER in row.tags and row.name.lower() in names)
    total = counts.total()
    for host, count in counts.items():
        if count > 1 and not has_quorum(total - count, total) and has_quorum(total - count + 1, total):
            return host
    return ""


def describe_shared_host(context: Context) -> str:
    """Return what is left to do after a recovery that has put two servers on one host, or ""."""
    host = find_shared_host(context.config, context.pve.listed_vms)
    text = f"Two servers now share {host}, so the cluster stops if that host fails. Once you have another host, run:"
    return run_hint(text, command("init")) if host else ""
