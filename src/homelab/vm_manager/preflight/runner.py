"""Asks what a new VM needs, and decides what follows for the plan and for the run. Read-only."""

from __future__ import annotations

from homelab.clients.proxmox.client import Proxmox
from homelab.config.setup_scripts import UnusableScript
from homelab.context import Context
from homelab.errors import ChangedIdentity, HomelabError, NodeFailed
from homelab.image_manager import ImageManager
from homelab.model import Action, K3sFacts, NodePlan, Plan, Severity, Size
from homelab.planning import vm_spec
from homelab.runtime.thread_pool import Workers
from homelab.vm_manager.preflight.checklist import Asker, BridgeCheck, check_setup_scripts, examine
from homelab.vm_manager.preflight.facts import Survey


def refuse_changed_identity(pve: Proxmox, node: str) -> None:
    """Raise ChangedIdentity if the node's SSH host key has changed: then nothing may be written there, even by the API.

    It is no error if SSH does not answer.
    """
    try:
        pve.root(node)
    except ChangedIdentity:
        raise
    except HomelabError:
        return


class Preflight:
    """Checks that the Proxmox nodes have everything that their new VMs need."""

    def __init__(self, context: Context, images: ImageManager, check_bridges: BridgeCheck) -> None:
        self.context = context
        self.pve = context.pve
        self.images = images
        self.check_bridges = check_bridges
        self.report = context.report

    def check(self, plan: Plan) -> Plan:
        """The plan with the sizes of new VMs; a node on which none can be created is dropped, with all reasons."""
        with self.report.at_work(text="checking what new VMs need"), Workers(max(1, len(plan.nodes))) as pool:
            checked = list(pool.map(lambda node: self._checked(node, plan.k3s), plan.nodes))
        new_warnings = tuple(warning for _, warnings in checked for warning in warnings)
        return plan._replace(nodes=tuple(node for node, _ in checked), warnings=(*plan.warnings, *new_warnings))

    def _checked(self, node: NodePlan, k3s: K3sFacts) -> tuple[NodePlan, tuple[str, ...]]:
        if node.makes_vm:
            checked = self.check_node(node, k3s)
            if checked.obstacles:
                return node.dropped(*checked.obstacles), ()
            return node._replace(size=checked.size), tuple(str(finding.problem) for finding in checked.findings)
        if node.is_write:
            try:
                refuse_changed_identity(self.pve, node.name)
            except ChangedIdentity as changed:
                return node.dropped(changed.problem), ()
        rebuild = node.facts.past.rebuild
        if node.action is Action.FINISH and (rebuild is None or rebuild.is_new):
            try:
                check_setup_scripts(self.context, node)
            except UnusableScript as error:  # only the VM knows whether the script has run already
                return node, (f"{node.config.vm_name} may still need its setup script, but {error}",)
        return node, ()

    def check_node(self, node: NodePlan, k3s: K3sFacts, asker: Asker = Asker.PLAN) -> Survey:
        """Check everything that a new VM needs; of a node that may be another machine nothing else is said."""
        identity = Survey(self.context, self.images, node)
        is_known = identity.ask(lambda: refuse_changed_identity(self.pve, node.name))
        return (
            examine(self.context, self.images, node, k3s, asker, check_bridges=self.check_bridges)
            if is_known
            else identity
        )


def require_resources(context: Context, images: ImageManager, node: NodePlan, image_bytes: int) -> Size:
    """The size of the node's new VM. Raises HomelabError if the node no longer has all that it takes.

    For the moment before the VM is made, when the virtual size of the image is known. What cannot be read again
    prevents a replacement, but not a node's first VM.
    """
    found = examine(context, images, node, K3sFacts(is_wanted=False), Asker.RUN, image_bytes)
    is_refused = any(one.severity is Severity.ERROR for one in found.findings)
    if is_refused or (found.obstacles and vm_spec.carried_over(node)):
        raise NodeFailed(*found.obstacles[0])
    return found.size
