"""Cleans up a Node from a backup that was taken while `stop` or a restart had its VM out of service."""

from collections.abc import Collection, Iterable

from homelab.k3s_manager.backup.manifest import SavedNode
from homelab.k3s_manager.cluster.parsers import STOP_MARK
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.state import vm_notes


def end_saved_downtime(server: K3sServer, members: Iterable[SavedNode], running_names: Collection[str]) -> None:
    """Remove homelab's mark and cordon from the running nodes. A user's cordon stays. Raises Failed."""
    for member in members:
        downtime = vm_notes.read(member.vm.config).downtime if member.vm else None
        if downtime and member.name in running_names:
            server.kubectl("annotate", "node", member.name, f"{STOP_MARK}-")
            if downtime.owns_cordon:
                server.kubectl("uncordon", member.name)
