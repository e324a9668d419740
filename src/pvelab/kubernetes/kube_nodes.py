"""Node objects as k3s's kubelets and controllers write them, and the Secrets that bind their names to machines."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.release import components_of, kubernetes_minor, release_of
from pvelab.kubernetes.kube_objects import Document

if TYPE_CHECKING:
    from pvelab.shell.files import FileSystem

SECRETS = "kube-system"
"""The namespace of the Secrets that hold node passwords."""
ETCD_FINALIZER = "wrangler.cattle.io/managed-etcd-controller"
NODE_FINALIZER = "wrangler.cattle.io/node"
ETCD_LABEL = "node-role.kubernetes.io/etcd"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
MASTER_LABEL = "node-role.kubernetes.io/master"
MEMBER_NAME = "etcd.k3s.cattle.io/node-name"
"""The annotation that names the Node's member of etcd."""
NODE_ARGUMENTS, NODE_VARIABLES = "k3s.io/node-args", "k3s.io/node-env"
"""The annotations with which k3s notes how it was started, without secrets."""
NOT_READY = "node.kubernetes.io/not-ready"
UNREACHABLE = "node.kubernetes.io/unreachable"
UNSCHEDULABLE = "node.kubernetes.io/unschedulable"
_BETA_LABELS = {
    "topology.kubernetes.io/zone": "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/region": "failure-domain.beta.kubernetes.io/region",
}
_FIRST_MINOR_WITHOUT_MASTER = (1, 34)
_FIRST_WITH_VOTE = (1, 27, 8)


@dataclass(frozen=True, slots=True)
class Kubelet:
    """One start of k3s on a machine, as far as its Node shows it."""

    node_name: str
    address: str
    system_uuid: str
    machine_id: str
    boot_id: str
    version: str
    is_server: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[str, ...] = ()
    container_trouble: tuple[str, str] | None = None
    """Reason and message, where no container can be started."""
    arguments: tuple[str, ...] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    mount: Callable[[str], bool] = lambda _: True
    """Prepares a host directory for a pod, and returns False if that fails."""
    files: FileSystem | None = None
    """The file system of the machine, which has its volumes and the OCI specs of its containers."""


def new_node(kubelet: Kubelet, pod_number: int, now: float) -> Document:
    """The Node that a kubelet registers, not ready yet."""
    document: Document = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "annotations": {},
            "finalizers": [NODE_FINALIZER],
            "labels": dict(kubelet.labels),
            "name": kubelet.node_name,
        },
        "spec": {
            "podCIDR": f"10.42.{pod_number}.0/24",
            "providerID": f"k3s://{kubelet.node_name}",
            "taints": [parse_taint(text) for text in kubelet.taints],
        },
        "status": {"conditions": []},
    }
    labels = document["metadata"]["labels"]
    labels |= {beta: labels[name] for name, beta in _BETA_LABELS.items() if name in labels}  # only for a new Node
    report(document, kubelet)
    mark_ready(document, ("False", "KubeletNotReady", "container runtime network not ready"), now)
    return document


def report(node: Document, kubelet: Kubelet) -> None:
    """Write into the Node what its kubelet knows of the machine."""
    labels = node["metadata"]["labels"]
    labels |= {"kubernetes.io/arch": "amd64", "kubernetes.io/os": "linux", "kubernetes.io/hostname": kubelet.node_name}
    if node["status"].get("nodeInfo", {}).get("systemUUID") != kubelet.system_uuid:
        set_address(node, kubelet.address)  # that of a machine which has moved is left to the cloud controller
    node["status"]["nodeInfo"] = {
        "architecture": "amd64",
        "bootID": kubelet.boot_id,
        "containerRuntimeVersion": f"containerd://{components_of(kubelet.version).containerd}-k3s1",
        "kernelVersion": "6.8.0-86-generic",
        "kubeletVersion": kubelet.version,
        "machineID": kubelet.machine_id,
        "operatingSystem": "linux",
        "osImage": _read_os_name(kubelet.files),
        "systemUUID": kubelet.system_uuid,
    }


def set_address(node: Document, address: str) -> None:
    """Write the addresses, as k3s's cloud controller does."""
    node["status"]["addresses"] = [
        {"address": address, "type": "InternalIP"},
        {"address": node["metadata"]["name"], "type": "Hostname"},
    ]


def address_of(node: Document) -> str:
    """Its internal address."""
    return str(node["status"]["addresses"][0]["address"])


def _read_os_name(files: FileSystem | None) -> str:
    """Return the Ubuntu release in /etc/os-release. A real guest with Debian stands in for the default one."""
    text = files.read("/etc/os-release").decode() if files and files.is_file("/etc/os-release") else ""
    name = re.search(r'PRETTY_NAME="(Ubuntu .*)"', text)
    return name[1] if name else "Ubuntu 24.04.3 LTS"


def describe(node: Document, kubelet: Kubelet) -> None:
    """Write into the Node what k3s adds to its kubelet's report: how it was started, and whether it is a server."""
    annotations, labels = node["metadata"]["annotations"], node["metadata"]["labels"]
    annotations[NODE_ARGUMENTS] = json.dumps(kubelet.arguments, separators=(",", ":"))
    annotations[NODE_VARIABLES] = json.dumps(kubelet.variables, separators=(",", ":"))
    labels |= kubelet.labels  # at every start, unlike taints
    reset_topology(node)
    labels["node.kubernetes.io/instance-type"] = "k3s"
    if kubelet.is_server:
        labels[CONTROL_PLANE_LABEL] = "true"
        if kubernetes_minor(kubelet.version) < _FIRST_MINOR_WITHOUT_MASTER:
            labels[MASTER_LABEL] = "true"


def reset_topology(node: Document) -> None:
    """Overwrite the zone and the region with their beta labels, as k3s's cloud controller does after every change."""
    labels = node["metadata"]["labels"]
    labels |= {name: labels[beta] for name, beta in _BETA_LABELS.items() if beta in labels}


def mark_ready(node: Document, texts: tuple[str, str, str], now: float) -> None:
    """Set the condition Ready (status, reason, message), and the taint that keeps pods away while it is not True."""
    set_condition(node, "Ready", texts, now)
    status = texts[0]
    _keep_taint(node, NOT_READY, now, is_wanted=status == "False")
    _keep_taint(node, UNREACHABLE, now, is_wanted=status == "Unknown")


def keep_cordon(node: Document, now: float) -> None:
    """A cordoned node has a taint, and only while it is cordoned."""
    _keep_taint(node, UNSCHEDULABLE, now, is_wanted=bool(node["spec"].get("unschedulable")))


def is_ready(node: Document) -> bool:
    """Does the Node's condition Ready say True?"""
    return condition(node, "Ready").get("status") == "True"


def is_server(node: Document) -> bool:
    """Has k3s labelled it as a server?"""
    return CONTROL_PLANE_LABEL in node["metadata"]["labels"]


def condition(node: Document, kind: str) -> Document:
    """The condition of that type, empty if there is none."""
    return next((one for one in node["status"]["conditions"] if one["type"] == kind), {})


def set_condition(node: Document, kind: str, texts: tuple[str, str, str], now: float) -> None:
    """Set (status, reason, message); the time of transition moves only with the status."""
    found = condition(node, kind)
    if not found:
        found["type"] = kind
        node["status"]["conditions"].append(found)
    status, reason, message = texts
    if found.get("status") != status:
        found["lastTransitionTime"] = timestamp(now)
    found |= {"status": status, "reason": reason, "message": message}


def set_vote(node: Document, texts: tuple[str, str, str], now: float) -> None:
    """Say whether a server votes in etcd, if its release does that. Source: k3s, pull request 8724."""
    if release_of(node["status"]["nodeInfo"]["kubeletVersion"]) >= _FIRST_WITH_VOTE:
        set_condition(node, "EtcdIsVoter", texts, now)


def _keep_taint(node: Document, key: str, now: float, *, is_wanted: bool) -> None:
    """Add or remove a taint. An empty list is omitted."""
    held = node["spec"].pop("taints", [])
    taints = [taint for taint in held if is_wanted or taint["key"] != key]
    if is_wanted and not any(taint["key"] == key for taint in taints):
        taints.append({"effect": "NoSchedule", "key": key, "timeAdded": timestamp(now)})
    if taints:
        node["spec"]["taints"] = taints


def parse_taint(text: str) -> Document:
    """key=value:Effect as `node-taint` takes it."""
    pair, _, effect = text.rpartition(":")
    key, _, value = pair.partition("=")
    return {"effect": effect, "key": key, "value": value}


# --- node passwords ---------------------------------------------------------------------------------------------------


def secret_name(node_name: str) -> str:
    """The name of a node's password Secret in kube-system."""
    return f"{node_name.lower()}.node-password.k3s"


def password_secret(node_name: str, password: str) -> Document:
    """The Secret that binds a node's name to the password on its disk."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": secret_name(node_name), "namespace": SECRETS},
        "data": {"hash": base64.b64encode(_hashed(secrets.token_hex(8), password).encode()).decode()},
        "immutable": True,
        "type": "Opaque",
    }


def password_matches(secret: Document, password: str) -> bool:
    """Is this the password that the Secret was made of?"""
    held = base64.b64decode(secret["data"]["hash"]).decode()
    return held == _hashed(held.split(":")[1], password)


def _hashed(salt: str, password: str) -> str:
    digest = hashlib.sha256(f"{salt}{password}".encode()).digest()
    return f"$1:{salt}:15:8:1:{base64.b64encode(digest).decode()}"
