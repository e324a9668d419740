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
    if sum(node.is_etcd for node in cluster.nodes) == 1:
        return

    known = [node.vm for node in context.result.plan.all_facts if node.vm] if context.result.plan else []
    vms = or_none(lambda: read_server_vms(context, cluster, known)) or []
    checked = or_none(lambda: mark_down_nodes(context, cluster, vms, counts_unreached=False)) or cluster

    leftovers = members_without_node(or_none(lambda: servers.ask(K3sServer.etcd_members)) or (), cluster.nodes)
    off = {vm.config.name.lower() for vm in vms if not vm.is_running}
    startable = off & {block.vm_name for block in context.config.nodes}
    if evidence := find_quorum_loss(member.system_uuid, checked, leftovers, startable):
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
    """Yield the pods that a taint would keep from returning. Those in `.env` count, because the run may set them."""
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
