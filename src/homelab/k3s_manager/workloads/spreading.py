"""Spreads the pods of CoreDNS and Traefik over the nodes that have just joined."""

from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.workloads.crowded_pods import find_crowding, map_hosts
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import COREDNS_PODS, TRAEFIK_PODS
from homelab.model import Outcome, Plan, Status
from homelab.report.change_messages import CLUSTER
from homelab.runtime import activity
from homelab.runtime.invocation import command


def spread_system_pods(context: Context, servers: ServerPool, plan: Plan) -> None:
    """Delete the spare pods after a restore, or after a pass that has added a Node. A failure is only a warning."""
    has_replicas = (context.config.k3s.system_replicas or 1) > 1
    is_due = context.config.request.is_restore or (has_replicas and plan.alters_nodes)
    if not (is_due and plan.k3s.is_known and context.result.usable_vms):
        return
    try:
        with servers.expecting_outages():
            servers.ask(lambda server: _delete_spare_pods(context, server, plan))
    except Failed as error:
        cure = run_hint("To see whether they depend on one host, run:", command("status"))
        context.report.warn(Problem("cannot spread the pods of CoreDNS and Traefik", str(error), cure))


def _delete_spare_pods(context: Context, server: K3sServer, plan: Plan) -> None:
    nodes = server.nodes()
    added = {node.uid for node in nodes} - {node.uid for node in plan.k3s.nodes}
    if not (added or context.config.request.is_restore):  # a resumed restore may find all of them joined
        return

    hosts = map_hosts(nodes, {facts.k3s_name: facts.config.pve_host for facts in plan.all_facts})
    pods = server.list_objects(SYSTEM_PODS)
    for group in (COREDNS_PODS, TRAEFIK_PODS):
        if crowding := find_crowding(group, pods, nodes, hosts):
            activity.mark_change()
            server.kubectl(*crowding.deletion, "--ignore-not-found", "--wait=false")
            what = f"deleted the spare pods of {group.title}, so that Kubernetes spreads them again"
            context.report.add([Outcome(CLUSTER, Status.CHANGED, what)])
