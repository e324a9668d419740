"""Marks homelab's own cordons on their Nodes, so that a run on any machine can tell them from a user's."""

from contextlib import suppress

from homelab.errors import Failed, Misunderstood
from homelab.k3s_manager.cluster.parsers import CHECK_SERVER_CURE, CORDON_MARK
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.model import K3sNode
from homelab.state.journal import Journal, is_cordoned_by_us
from homelab.state.vm_notes import format_time


def mark(server: K3sServer, name: str) -> None:
    """Claim the cordon that the Node is about to get. Raises Failed."""
    try:
        now = format_time(server.time_s())
    except (ValueError, OverflowError, OSError) as error:
        raise Misunderstood(f"cannot read the time of {server.where}", str(error), CHECK_SERVER_CURE) from error
    server.kubectl("annotate", "node", name, f"{CORDON_MARK}={now}", "--overwrite")


def lift(server: K3sServer, node: K3sNode) -> None:
    """Uncordon the Node and remove its mark. Raises Failed."""
    server.kubectl("uncordon", node.name)
    if node.has_marked_cordon:
        with suppress(Failed):  # a leftover mark claims no later cordon
            server.kubectl("annotate", "node", node.name, f"{CORDON_MARK}-")


def is_own(journal: Journal, node: K3sNode) -> bool:
    """Return whether homelab has cordoned the Node. Earlier versions recorded that only in their journal."""
    return node.has_marked_cordon or (node.is_cordoned and is_cordoned_by_us(journal, node.system_uuid))
