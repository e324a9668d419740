"""Looks in a node's files for a mistake that k3s has not read yet, or an installation that homelab cannot handle."""

from collections.abc import Iterator

from homelab.clients.ssh.retry import no_retries
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.k3s_manager.cluster.node_login import log_in_to_node
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.start_files import list_unparsable_files
from homelab.k3s_manager.preflight import check_data_dir
from homelab.k3s_manager.service.obstacles import Need, list_obstacles
from homelab.model import K3sNode
from homelab.planning.disruption.hazards import Evidence


def find_unparsable_files(inspection: Inspection) -> Iterator[Evidence]:
    """Yield each file that would keep k3s from starting again. A node that is not Ready has nothing to lose."""
    member = inspection.member
    if member is None or not (member.is_ready and inspection.step.vm.is_running):
        return
    with no_retries():
        problems = list_unparsable_files(K3sServer.on(_log_in(inspection, member)), member)
    for problem in problems:
        yield Evidence(problem.why, problem.cure)


def find_unsupported_k3s(inspection: Inspection) -> Iterator[Evidence]:
    """Yield the obstacles to a rebuild or a move of the data. The move checks again, also if the node is not Ready."""
    step = inspection.step
    if not (step.moves_data or step.is_rebuild):
        return
    member = inspection.member
    if member is None or not (member.is_ready and step.vm.is_running):
        return

    if step.moves_data and not _may_join_anew(inspection):
        try:
            check_data_dir(member.name, member)
        except NodeFailed as error:
            yield Evidence(f"{error.what}, and {error.why}", error.cure)

    needs = Need.MOVE if step.moves_data else Need.DATA_DISK
    with no_retries():
        shell = _log_in(inspection, member)
        problems = list_obstacles(shell, member.name, inspection.context.config.k3s.install_url, needs=needs)
    for problem in problems:
        yield Evidence(problem.why, problem.cure)


def _may_join_anew(inspection: Inspection) -> bool:
    """Return whether the step is a rebuild that may continue as a new k3s node if the data cannot be moved."""
    block = inspection.block
    is_loss_accepted = block is not None and inspection.context.config.request.for_vm(block.number).allow_data_loss
    return inspection.step.is_rebuild and (is_loss_accepted or inspection.step.vm.config.has_unusual_hardware)


def _log_in(inspection: Inspection, member: K3sNode) -> Shell:
    guests = inspection.k3s.guests
    vm = inspection.step.vm
    block = inspection.block
    if block is None or not vm.vmid:  # `upgrade` also restarts machines that are not VMs in `.env`
        return log_in_to_node(inspection.context, guests.connect_once, member, None)
    return guests.session(vm) or guests.connect_once(block, vm)
