"""Looks for a working k3s server whose cluster this machine cannot see, so that its quorum cannot be judged."""

from collections.abc import Iterator

from homelab.clients.ssh.retry import no_retries
from homelab.errors import Failed, Refused, TimedOut, join_hints, run_hint
from homelab.guest.access.login import NoSshResponse
from homelab.guest.access.qemu_agent import GuestAgentShell, is_agent_responding
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.k3s_manager.cluster.server import K3sFailed, K3sServer
from homelab.model import K3sNode
from homelab.model.k3s import find_node
from homelab.model.settings import NodeConfig
from homelab.planning.disruption.hazards import Evidence
from homelab.runtime.invocation import command


def find_unseen_voter(inspection: Inspection) -> Iterator[Evidence]:
    """Yield evidence against taking down a running VM for which the cluster shows no Node, if etcd may need it.

    The VM itself is asked. One that hangs, whose k3s does not work, or that is the only server costs no quorum.
    """
    vm = inspection.step.vm
    cluster = inspection.cluster
    if not (inspection.block and cluster.may_be_server(vm)) or cluster.is_only_server(vm):
        return

    nodes = _read_own_view(inspection, inspection.block)
    if nodes is None and cluster.is_known:  # the cluster answers, and nothing shows that the VM is a server
        return

    cure = "Set K3S_EXISTING_NODE_IP to a server of the VM's cluster."
    if nodes is None:
        last_hint = run_hint("To accept an outage instead, stop the VM first:", command("stop", vm.config.name))
    elif (own := find_node(nodes, vm.config.uuid)) and own.is_etcd and sum(node.is_etcd for node in nodes) > 1:
        last_hint = f"To query the cluster through this VM, set K3S_EXISTING_NODE_IP={own.ip_address}."
        last_hint = "" if own.ip_address in cluster.listed else last_hint
    else:  # its k3s does not work, or it is not one of several etcd members
        return

    if cluster.problem:
        why_unseen = f"k3s cannot be queried: {cluster.problem.why}"
        cure = cluster.problem.cure
    elif cluster.is_wanted:
        why_unseen = f"the cluster at {cluster.server_address} does not know it"
    else:
        why_unseen = "K3S_EXISTING_NODE_IP is not set"
    yield Evidence(f"etcd may lose quorum without it, and {why_unseen}", join_hints(cure, last_hint))


@no_retries()
def _read_own_view(inspection: Inspection, block: NodeConfig) -> tuple[K3sNode, ...] | None:
    """Return the Nodes that k3s in the VM lists, asking over SSH, and then through the guest agent.

    The result is empty if the VM hangs or its k3s fails, and None if the VM cannot be asked.
    """
    vm = inspection.step.vm
    pve = inspection.context.pve
    try:
        return K3sServer.on(inspection.k3s.guests.connect_once(block, vm)).nodes()
    except (Refused, TimedOut):
        return ()
    except Failed as error:
        if not is_agent_responding(pve, vm):
            return () if isinstance(error, NoSshResponse) else None

    try:
        return K3sServer(GuestAgentShell(pve, vm.node, vm.vmid), "").nodes()
    except Failed as error:
        return () if isinstance(error, K3sFailed) else None
