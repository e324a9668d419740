"""Judges Proxmox's quorum from the cluster status that was read at the start of a command. Pure functions."""

from homelab.clients.proxmox.errors import NO_QUORUM
from homelab.errors import Problem, join_hints, run_hint
from homelab.model import ClusterStatus


def find_quorum_problem(cluster: ClusterStatus | None, node: str = "") -> Problem | None:
    """Return why Proxmox allows no changes at all, or none on a node that responds. Unknown quorum counts as lost."""
    if cluster is None or not cluster.is_quorate:
        return NO_QUORUM
    if node not in cluster.offline_names:
        return None
    return Problem(
        f"{node} is disconnected from the Proxmox cluster",
        "it responds, but the cluster reports it as offline, so no VM can be created or changed there",
        join_hints(
            run_hint(f"Check that this is the right machine. Then run this on {node}:", "systemctl status corosync"),
            'If it was reinstalled, it must rejoin the cluster. See "Remove a Cluster Node" in the Proxmox manual.',
        ),
    )
