"""Recognizes a cluster that was created with --flannel-backend=none and has no CNI yet."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from homelab.k3s_manager.cluster.k3s_config import running_digest
from homelab.model import K3sNode

NO_NETWORK_PLUGIN = "NetworkPluginNotReady"
"""Part of the message of the Ready condition. Source: Kubernetes, pkg/kubelet/runtime.go."""
CNI_ANNOTATION_PREFIXES = ("projectcalico.org/", "network.cilium.io/", "io.cilium.", "flannel.alpha.coreos.com/")
WAITING_FOR_CNI = (
    "The k3s nodes are waiting for a CNI, because flannel is turned off. They become Ready and run pods once you "
    "install one, such as Cilium or Calico."
)


def lacks_network(node: Mapping[str, Any]) -> bool:
    """Check whether the kubelet of a Node object reports that it has no network plugin."""
    return any(
        (condition["type"], condition["status"]) == ("Ready", "False")
        and NO_NETWORK_PLUGIN in str(condition.get("message"))
        for condition in node["status"].get("conditions", [])
    )


def has_had_cni(node: Mapping[str, Any]) -> bool:
    """Check whether a CNI has ever run on a node.

    Cilium, Calico and flannel add the condition NetworkUnavailable or annotations, which stay when the CNI breaks.
    """
    has_condition = any(condition["type"] == "NetworkUnavailable" for condition in node["status"].get("conditions", []))
    annotations = node["metadata"].get("annotations") or ()
    return has_condition or any(key.startswith(CNI_ANNOTATION_PREFIXES) for key in annotations)


def mark_nodes_awaiting_cni(nodes: Sequence[K3sNode], without_network: Collection[str]) -> tuple[K3sNode, ...]:
    """Return the nodes, with those named in `without_network` counted as ready if the cluster has no CNI yet.

    A single Ready node shows that a CNI is installed. A node without a network then has a real problem. The same
    is true in a cluster whose servers do not use K3S_SERVER_ARGS, because homelab did not turn flannel off there.
    """
    is_off_by_args = any(
        (node.settings or {}).get("flannel-backend") == "none" and running_digest(node) for node in nodes
    )
    if not is_off_by_args or any(node.is_ready for node in nodes):
        return tuple(nodes)
    return tuple(
        node._replace(is_ready=True, awaits_cni=True, not_ready_since=None)
        if node.name in without_network and not node.is_being_deleted
        else node
        for node in nodes
    )
