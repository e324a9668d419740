"""Recognizes the cluster's network plugin: k3s' own flannel, or none yet after --flannel-backend=none."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from homelab.errors import Problem
from homelab.k3s_manager.cluster.k3s_config import running_digest
from homelab.model import K3sNode
from homelab.model.k3s import FlannelPeer
from homelab.model.settings import is_address

NO_NETWORK_PLUGIN = "NetworkPluginNotReady"
"""Part of the message of the Ready condition. Source: Kubernetes, pkg/kubelet/runtime.go."""
FLANNEL_PREFIX = "flannel.alpha.coreos.com/"
CNI_ANNOTATION_PREFIXES = ("projectcalico.org/", "network.cilium.io/", "io.cilium.", FLANNEL_PREFIX)
WAITING_FOR_CNI = Problem(
    "The k3s nodes are waiting for a CNI, because flannel is turned off. They become Ready and run pods once you "
    "install one, such as Cilium or Calico."
)


class Tunnel(NamedTuple):
    """How a backend of flannel wraps the packets of pods in UDP."""

    port: int
    overhead_bytes: int
    """By how much the MTU of pods is below that of their node."""


TUNNELS = {"vxlan": Tunnel(8472, 50), "wireguard": Tunnel(51820, 80)}
"""By flannel's name for the backend. host-gw and Tailscale give a node no address in its pod network."""


def parse_flannel_peer(annotations: Mapping[str, Any], spec: Mapping[str, Any]) -> FlannelPeer | None:
    """Return what flannel has recorded in a Node object, or None if it has given the node no IPv4 network."""
    own_address = str(annotations.get(f"{FLANNEL_PREFIX}public-ip"))
    networks = (str(network).partition("/")[0] for network in spec.get("podCIDRs") or [spec.get("podCIDR")])
    pod_address = next((address for address in networks if ":" not in address), "")
    if not (is_address(own_address) and is_address(pod_address)):
        return None
    return FlannelPeer(str(annotations.get(f"{FLANNEL_PREFIX}backend-type")), own_address, pod_address)


def find_tunnel(nodes: Sequence[K3sNode]) -> Tunnel | None:
    """Return the tunnel of k3s' own flannel, or None if pods are connected in another way.

    The annotations alone do not tell: they stay after a move to another CNI, and the user's own flannel sets them too.
    """
    all_settings = [node.settings or {} for node in nodes]
    if any(settings.get("flannel-backend") == "none" or settings.get("flannel-conf") for settings in all_settings):
        return None
    backends = {node.flannel.backend for node in nodes if node.flannel}
    return TUNNELS.get(backends.pop()) if len(backends) == 1 else None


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
