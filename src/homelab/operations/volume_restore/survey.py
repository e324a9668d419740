"""Reads what both the list and a restore begin with: the cluster, its volumes, and the way into its VMs."""

from dataclasses import dataclass

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import Failed, join_hints, run_hint
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.node_login import log_in_to_node
from homelab.model import Facts, NodeFacts, VmFacts
from homelab.operations.volume_restore.volumes import Volume, read_volumes
from homelab.runtime.invocation import command
from homelab.volume_backups.archive_reader import ArchiveReader


@dataclass(frozen=True, slots=True)
class Survey:
    """The cluster as the command has found it."""

    context: Context
    k3s: K3sManager
    facts: Facts
    archives: ArchiveReader
    volumes: dict[str, Volume]
    """By claim."""

    @property
    def vms(self) -> dict[str, VmFacts]:
        """The VMs in `.env`, by the names of their k3s nodes."""
        return {name: node_facts.found for name, node_facts in self._map_managed().items()}

    def log_in(self, name: str) -> Shell:
        """Return a shell on this k3s node. Raise Failed unless it is Ready, because its data may not be mounted."""
        k3s_node = self.facts.k3s.node(name)
        if k3s_node is None or not k3s_node.is_ready:
            cure = join_hints(
                run_hint("Repair it first. To see how, run:", command("status")),
                "To copy the old files to this computer instead, add --to DIR.",
            )
            raise Failed(f"cannot reach the volumes on {name}", "that k3s node is not Ready", cure)
        return log_in_to_node(self.context, self.k3s.guests.connect, k3s_node, self._map_managed().get(name))

    def _map_managed(self) -> dict[str, NodeFacts]:
        managed = {}
        for node_facts in (node_facts for node_facts in self.facts.nodes if node_facts.vm):
            k3s_node = self.facts.k3s.node_of(node_facts.found)
            managed[k3s_node.name if k3s_node else node_facts.config.vm_name] = node_facts
        return managed


def take_survey(context: Context) -> Survey:
    k3s = K3sManager(context)
    facts = VMHealthChecker(context, k3s).observe()
    return Survey(context, k3s, facts, ArchiveReader(context), read_volumes(context, k3s, facts.k3s))
