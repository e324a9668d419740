"""Looks for a mistake in the configuration of k3s, which a running k3s has not read yet."""

from collections.abc import Iterator

from homelab.clients.ssh.retry import no_retries
from homelab.clients.ssh.shell import Shell
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.k3s_manager.cluster.node_login import log_in_to_node
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.start_files import list_unparsable_files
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


def _log_in(inspection: Inspection, member: K3sNode) -> Shell:
    guests = inspection.k3s.guests
    vm = inspection.step.vm
    block = inspection.block
    if block is None or not vm.vmid:  # `upgrade` also restarts machines that are not VMs in `.env`
        return log_in_to_node(inspection.context, guests.connect_once, member, None)
    return guests.session(vm) or guests.connect_once(block, vm)
