"""Finds the pods that need a node's local data, but that its taints would keep from being scheduled there again."""

from collections.abc import Iterable

from homelab.k3s_manager.cluster.parsers import KubeObject, parse_errors_for
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.workloads.budgets import needs_eviction
from homelab.k3s_manager.workloads.local_data import place_pods
from homelab.model import K3sFacts
from homelab.model.taints import repel_pods


def tolerates(pod: KubeObject, taint: str) -> bool:
    """Return whether one of the pod's tolerations matches a taint such as `gpu=true:NoSchedule`."""
    pair, _, effect = taint.rpartition(":")
    key, _, value = pair.partition("=")
    return any(
        toleration.get("key", "") in ("", key)
        and toleration.get("effect", "") in ("", effect)
        and (toleration.get("operator") == "Exists" or toleration.get("value", "") == value)
        for toleration in pod["spec"].get("tolerations", [])
    )


def describe_repelled_pods(servers: ServerPool, cluster: K3sFacts, name: str, taints: Iterable[str]) -> list[str]:
    """Return a clause for each pod that needs its data on the Node `name`, but does not tolerate these taints.

    Nothing is read if none of the taints repels pods. Raises Failed.
    """
    repelling = sorted({taint for taint in taints if repel_pods([taint])})
    if not repelling:
        return []

    pods = servers.ask(lambda server: server.pods(field_selector=f"spec.nodeName={name}"))
    volumes = servers.ask(lambda server: server.objects("pv"))
    labels = {node.name: node.labels for node in cluster.nodes}

    clauses = []
    with parse_errors_for(f"a pod on {name}"):
        for pod in filter(needs_eviction, pods):
            missing = ", ".join(taint for taint in repelling if not tolerates(pod, taint))
            clauses += [
                f"pod {placed.name} needs its data on this node, but the taint {missing} keeps it from returning"
                for placed in place_pods(labels, [pod], volumes)
                if missing and placed.is_pinned and (placed.claims or placed.directories)
            ]
    return clauses
