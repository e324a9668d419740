"""Looks for what the cluster would miss while a node is down: its vote, its replicas and its pods."""

from collections.abc import Iterator

from homelab.errors import StillMember, or_none
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.health_checker.disruption_hazards.unseen_servers import find_unseen_voter
from homelab.health_checker.hosts.down_nodes import mark_down_nodes, read_server_vms
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.membership import drain
from homelab.k3s_manager.workloads.local_data import members_without_node
from homelab.k3s_manager.workloads.longhorn_replicas import MAKE_ROOM, read_shortages
from homelab.k3s_manager.workloads.longhorn_volumes import read_volumes_going_offline, summarize_volumes
from homelab.k3s_manager.workloads.tolerations import describe_repelled_pods
from homelab.planning.disruption.etcd_quorum import find_quorum_loss
from homelab.planning.disruption.hazards import Effect, Evidence


def find_lost_quorum(inspection: Inspection) -> Iterator[Evidence]:
    """Yield evidence if etcd needs this server. Proxmox is asked too, because k3s is slow to notice a crash."""
    context = inspection.context
    servers = inspection.k3s.servers
    member = inspection.member

    if not inspection.step.vm.is_running:
        return
    if member is None:
        yield from find_unseen_voter(inspection)
    if member is None or not member.is_etcd:
        return

    cluster = inspection.cluster._replace(nodes=or_none(servers.nodes) or inspection.cluster.nodes)
    if sum(node.is_etcd for node in cluster.nodes) == 1:  # the only server never has a better time to go down
        return

    planned_vms = [node.vm for node in context.result.plan.all_facts if node.vm] if context.result.plan else []
    server_vms = or_none(lambda: read_server_vms(context, cluster, planned_vms)) or []
    corrected = or_none(lambda: mark_down_nodes(context, cluster, server_vms, counts_unreached=False)) or cluster

    leftovers = members_without_node(or_none(lambda: servers.ask(K3sServer.etcd_members)) or (), cluster.nodes)
    stopped_names = {vm.config.name.lower() for vm in server_vms if not vm.is_running}
    startable = stopped_names & {block.vm_name for block in context.config.nodes}
    if evidence := find_quorum_loss(member.system_uuid, corrected, leftovers, startable):
        yield evidence


def find_last_replicas(inspection: Inspection) -> Iterator[Evidence]:
    """Yield the Longhorn volumes that go offline with the node, or that could lose a further replica for good.

    In a cluster of one node, neither is a surprise.
    """
    member = inspection.member
    is_deletion = inspection.step.effect is Effect.DELETE
    if member is None or len(inspection.cluster.nodes) == 1 or not (member.is_ready or is_deletion):
        return

    if names := read_volumes_going_offline(inspection.k3s.servers, {member.name}, only_attached=not is_deletion):
        why = f"it has the last replica of these Longhorn volumes: {', '.join(names)}"
        yield Evidence(why, "Give those volumes a second replica.")

    others = [node for node in inspection.cluster.nodes if node.name != member.name]
    shortages = inspection.k3s.servers.ask(lambda server: read_shortages(server, others))
    if names := [shortage.volume for shortage in shortages if member.name in shortage.holders]:
        why = f"it could lose another replica of {summarize_volumes(names)}, which Longhorn cannot replace"
        yield Evidence(why, MAKE_ROOM)


def find_stranded_pods(inspection: Inspection) -> Iterator[Evidence]:
    """Yield the pods that a taint would keep from returning. The taints in `.env` count, since the run may set them."""
    member = inspection.member
    if member is None or not (member.is_ready and inspection.step.drains):
        return
    blocks = (block for block in inspection.context.config.nodes if block.vm_name == member.name)
    taints = [*member.taints, *(taint for block in blocks for taint in block.taints)]
    for why in describe_repelled_pods(inspection.k3s.servers, inspection.cluster, member.name, taints):
        yield Evidence(why, "Add a toleration to the pod's workload.")


def predict_drain_refusal(inspection: Inspection) -> StillMember | None:
    """Return the error with which the step's drain would fail at once, or None. Raises Failed."""
    member = inspection.member if inspection.depends_on_drain else None
    return drain.predict_refusal(inspection.k3s.servers, member.name) if member else None
