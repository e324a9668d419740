"""Says how to spread the servers again, once there is a new host after a recovery has put two on one. Read-only."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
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
    server_hosts = [node.found.node for node in servers if cluster.has_member(node.found)]
    crowded_hosts = _list_crowded_hosts(server_hosts, len(names))
    if len(crowded_hosts) != 1:  # each of them needs a move
        return None

    crowded = [node for node in servers if node.found.node in crowded_hosts]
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
    """Return a host that has one server too many, or "". The servers are known by their tag, so k3s is not asked."""
    names = {block.vm_name for block in config.nodes if block.is_enabled}
    hosts = [row.node for row in rows if TAG_SERVER in row.tags and row.name.lower() in names]
    return next(iter(_list_crowded_hosts(hosts, len(hosts))), "")


def _list_crowded_hosts(server_hosts: Iterable[str], total: int) -> list[str]:
    """Return the hosts that have one server too many for a cluster of `total` servers to survive their loss."""
    survivors = {host: total - count for host, count in Counter(server_hosts).items() if count > 1}
    return [host for host, left in survivors.items() if not has_quorum(left, total) and has_quorum(left + 1, total)]


def describe_shared_host(context: Context) -> str:
    """Return what is left to do after a recovery that has put two servers on one host, or ""."""
    host = find_shared_host(context.config, context.pve.listed_vms)
    text = f"Two servers now share {host}, so the cluster stops if that host fails. Once you have another host, run:"
    return run_hint(text, command("init")) if host else ""
