"""Creates, starts, rebuilds and updates VMs. A run that keeps every VM as it is does not load this module."""

from homelab.context import Context
from homelab.errors import (
    HomelabError,
    Interrupted,
)
from homelab.health_checker import VMHealthChecker
from homelab.image_manager import ImageManager
from homelab.k3s_manager import K3sManager
from homelab.model import (
    Action,
    NodePlan,
    Outcome,
)
from homelab.vm_manager.create import VmCreator
from homelab.vm_manager.os_update import install_updates
from homelab.vm_manager.rebuild.add_data_disk import move_to_data_disk
from homelab.vm_manager.rebuild.workflow import RebuildWorkflow
from homelab.vm_manager.result import NodeResult, report_kept
from homelab.vm_manager.start import VmStarter


class VmActions:
    """The components that change VMs, which the threads of one pass share."""

    def __init__(self, context: Context, health: VMHealthChecker, images: ImageManager, k3s: K3sManager) -> None:
        self.context = context
        self.pve = context.pve
        self.k3s = k3s
        self.creator = VmCreator(context, images, k3s)
        self.starter = VmStarter(context, health)
        self.rebuild_workflow = RebuildWorkflow(context, k3s, self.creator, self.starter)

    def apply(self, node: NodePlan) -> NodeResult:
        """Remove leftover test VMs, and carry out the node's action. Raises HomelabError."""
        self.creator.remove_leftover_probes(node)
        match node.action:
            case Action.CREATE:
                return self.creator.create(node)
            case Action.REPLACE:
                return self.creator.make_again(node) if node.facts.is_half_made else self.rebuild_workflow.replace(node)
            case Action.START:
                return self.starter.start(node)
            case Action.FINISH:
                pending_rebuild = node.facts.past.rebuild
                return (
                    self.rebuild_workflow.finish(node, pending_rebuild)
                    if pending_rebuild
                    else self.creator.finish(node)
                )
            case Action.UNDO:
                return self.rebuild_workflow.undo(node)
            case Action.MOVE_DATA:
                return self._move_data(node)
            case Action.PATCH:
                outcome = install_updates(self.context, self.k3s, node)
                return NodeResult((outcome,), self.pve.vm(node.facts.found.node, node.facts.found.vmid))
            case Action.KEEP | Action.NOTHING:
                return report_kept(node)

    def _move_data(self, node: NodePlan) -> NodeResult:
        vm = node.facts.found
        try:
            outcome = move_to_data_disk(self.context, self.k3s, node)
        except Interrupted:
            raise
        except HomelabError as error:
            outcome = Outcome.failed(node.label, error.problem)
        return NodeResult((outcome,), self.pve.vm(vm.node, vm.vmid))
