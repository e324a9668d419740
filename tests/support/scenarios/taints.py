"""Reads taints, and lists how kubectl edits them. The emulator and real Kubernetes are both checked against that."""

import json
from typing import Any

from pvelab.lab import Lab

KUBECTL_STEPS = (
    ("a=1:NoSchedule a:PreferNoSchedule", " tainted", {"a=1:NoSchedule", "a:PreferNoSchedule"}),
    ("a=2:NoSchedule", "already has a taint(s) with same effect(s)", {"a=1:NoSchedule", "a:PreferNoSchedule"}),
    ("a=2:NoSchedule --overwrite", " modified", {"a=2:NoSchedule", "a:PreferNoSchedule"}),
    ("a:NoSchedule-", " untainted", {"a:PreferNoSchedule"}),
    ("a-", " untainted", set()),
    ("a-", 'taint "a" not found', set()),
    ("x.io/b:NoExecute --overwrite", " modified", {"x.io/b:NoExecute"}),
)
"""The arguments of `kubectl taint node NAME`, a part of its output, and the node's taints afterwards."""


def list_taints(node: dict[str, Any]) -> set[str]:
    taints = node["spec"].get("taints", [])
    return {f"{taint['key']}={taint.get('value', '')}:{taint['effect']}".replace("=:", ":") for taint in taints}


def taints_of(lab: Lab, name: str, server: str = "k3s-server") -> set[str]:
    return list_taints(json.loads(lab.shell(server, f"kubectl get node {name} -o json")))
