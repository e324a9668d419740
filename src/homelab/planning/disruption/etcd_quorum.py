"""Decides whether etcd can spare a server for a while. Pure."""

from collections.abc import Collection, Sequence

from homelab.errors import join_hints, run_hint
from homelab.model import K3sFacts
from homelab.planning.disruption.hazards import Evidence
from homelab.runtime.invocation import cite_help, command


def find_quorum_loss(
    uuid: str, cluster: K3sFacts, leftover_members: Sequence[str] = (), startable: Collection[str] = ()
) -> Evidence | None:
    """Return the evidence if the machine is a Ready voter that etcd needs because another member is down.

    The only server, and one of two healthy ones, do not count, because no better time for them will ever come.
    `leftover_members` vote without having a Node. `startable` names the servers that `homelab start` can start.
    """
    node = next((voter for voter in cluster.voters if uuid and voter.system_uuid == uuid and voter.is_ready), None)
    if node is None or cluster.has_quorum_while_off(node, extra_voters=len(leftover_members)):
        return None

    down = [other.name for other in cluster.nodes if other.is_etcd and other not in (node, *cluster.healthy_voters)]
    if not (down or leftover_members):
        return None

    why = f"etcd would lose quorum, because these servers are already down: {', '.join((*down, *leftover_members))}"
    if not down:
        return Evidence(why, f"To remove a leftover member, see {cite_help('etcd has a member without a k3s node')}.")
    if all(name in startable for name in down):
        return Evidence(why, run_hint("Start the servers that are down, then try again:", command("start", *down)))
    check = run_hint("To see why they are down, run:", command("status"))
    return Evidence(why, join_hints("Bring those servers back, then try again.", check))
