"""Names the VM that probably keeps k3s down, where too little is known to call it hung. Pure.

On the very first run, nothing shows which VMs are servers, what their addresses are, or whether they have guest agents.
"""

from collections.abc import Sequence

from homelab.errors import join_hints, run_hint
from homelab.guest.access.login import describe_console, describe_restart
from homelab.model import K3sFacts, NodeFacts
from homelab.runtime.invocation import command


def name_suspect(nodes: Sequence[NodeFacts], cluster: K3sFacts) -> K3sFacts:
    """Return the cluster with the suspect and its cure at the start of the problem, if there is a suspect."""
    outage = cluster.problem
    suspect = _find_suspect(nodes, cluster)
    if outage is None or suspect is None:
        return cluster

    name = suspect.config.vm_name
    why = f"{name} may hang or be stuck on boot, because its guest agent does not answer either ({outage.why})"
    cure = join_hints(
        describe_restart(suspect.found),
        run_hint("If a restart does not help, rebuild the VM:", command("rebuild", name)),
        describe_console(suspect.found),
        "If the VM works, check K3S_EXISTING_NODE_IP." if cluster.is_silent else outage.cure,
    )
    return cluster._replace(problem=outage._replace(why=why, cure=cure), has_suspect=True)


def _find_suspect(nodes: Sequence[NodeFacts], cluster: K3sFacts) -> NodeFacts | None:
    """Return the one VM that is silent and may be a server, unless the outage has a better explanation."""
    if cluster.is_diagnosed or cluster.has_exit_reason:
        return None

    silent = [node for node in nodes if node.is_silent]
    if len(silent) != 1:  # several silent VMs more likely have no guest agent
        return None

    (suspect,) = silent
    if suspect.is_hung:  # then it has a cause of its own
        return None
    if len(cluster.known_servers) > 2 or not cluster.may_be_server(suspect.found):  # k3s would work without it
        return None
    if len(nodes) == 1 and not cluster.is_silent:  # the machine that has answered is probably this VM
        return None
    return suspect
