"""Builds the Kubernetes objects of k3s' own components."""

import json
from unittest.mock import Mock

from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads.system_pods import COREDNS_PODS
from homelab.k3s_manager.workloads.system_replicas import (
    CHART_CONFIGS,
    CHARTS,
    DEPLOYMENTS,
    SERVICES,
    TRAEFIK,
    Scale,
    Target,
)
from homelab.state.vm_notes import format_time

NOW = 1_760_000_000


def packaged(name, manifest=None, **spec):
    """Build an object from a file in k3s' `manifests`. With an empty `manifest`, it comes from elsewhere."""
    annotations = None if manifest == "" else {"objectset.rio.cattle.io/owner-name": manifest or name}
    return {"metadata": {"name": name, "annotations": annotations, "resourceVersion": "7"}, "spec": spec}


def chart_config(values, manifest="", **spec):
    return packaged("traefik", manifest, valuesContent=values, **spec)


def written_values(replicas, prefers_same_node=False):
    server = Mock(spec=K3sServer)
    TRAEFIK.write(server, Scale(1), Target(replicas, prefers_same_node))
    return json.loads(server.create.call_args.args[0])["spec"]["valuesContent"]


def installed(coredns=1, traefik=1, config=None, **of_services):
    """Return the objects by their path in the API."""
    return {
        DEPLOYMENTS: [packaged("coredns", replicas=coredns), packaged("traefik", "", replicas=traefik)],
        SERVICES: [packaged("kube-dns", "coredns", **of_services), packaged("traefik", "", **of_services)],
        CHARTS: [packaged("traefik-crd", "traefik"), packaged("traefik")],
        CHART_CONFIGS: [config] if config else [],
    }


def system_pod(node, group=COREDNS_PODS, *, is_ready=True, for_s=600, phase="Running", **container):
    condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": format_time(NOW - for_s)}
    return {
        "metadata": {"name": f"{group.title.lower()}-{node}", "labels": {group.label: group.value}},
        "spec": {"nodeName": node} if node else {},
        "status": {"phase": phase, "conditions": [condition], "containerStatuses": [{"state": {}, **container}]},
    }
