"""The Kubernetes scheduler: chooses a node for a pod by selector, affinity, taints and volumes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pvelab.kubernetes import kube_nodes
from pvelab.kubernetes.kube_objects import Document, ObjectStore, value_at

_REQUIRED_AFFINITY = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"


def choose_node(store: ObjectStore, pod: Document) -> Document | None:
    """Return the eligible node with the fewest pods, or None if the pod has to stay Pending."""
    constraints = [value_at(pod, _REQUIRED_AFFINITY)]
    constraints += [value_at(one, "spec.nodeAffinity.required.nodeSelectorTerms") for one in volumes_of(store, pod)]
    eligible = [
        node
        for node in store.list("nodes")
        if _accepts(node, pod) and all(_matches_any(terms, node) for terms in constraints if terms)
    ]

    def count_pods(node: Document) -> int:
        return len(store.list("pods", selector=f"spec.nodeName={node['metadata']['name']}"))

    return min(eligible, key=count_pods, default=None)


def spread(
    constraints: Sequence[Document], eligible: Sequence[Document], nodes: Mapping[str, Document], taken: Sequence[str]
) -> list[Document]:
    """Return the `eligible` nodes that suit a pod's topology spread constraints. Its siblings are on the `taken` nodes.

    A node that accepts no pods still counts as an empty domain, as it does with the default nodeTaintsPolicy.
    """
    best = {node["metadata"]["name"]: node for node in eligible}
    for constraint in constraints:
        domains = {name: node["metadata"]["labels"].get(constraint["topologyKey"]) for name, node in nodes.items()}
        counts = {name: sum(domains.get(other) == domain for other in taken) for name, domain in domains.items()}
        compared = nodes if constraint["whenUnsatisfiable"] == "DoNotSchedule" else best
        limit = min((counts[name] for name in compared), default=0) + constraint["maxSkew"]
        best = {name: node for name, node in best.items() if counts[name] < limit}
    return list(best.values())


def volumes_of(store: ObjectStore, pod: Document) -> list[Document]:
    """Return the PersistentVolumes that are bound to the pod's claims."""
    claims = {value_at(one, "persistentVolumeClaim.claimName") for one in pod["spec"].get("volumes", [])} - {None}
    return [
        volume
        for volume in (store.list("persistentvolumes") if claims else ())
        if value_at(volume, "spec.claimRef.namespace") == pod["metadata"]["namespace"]
        and value_at(volume, "spec.claimRef.name") in claims
    ]


def tolerates(toleration: Document, taint: Document) -> bool:
    """Check whether a toleration covers a taint."""
    if toleration.get("effect", "") not in ("", taint["effect"]) or toleration.get("key", "") not in ("", taint["key"]):
        return False
    return toleration.get("operator") == "Exists" or bool(toleration.get("value", "") == taint.get("value", ""))


def meets(requirement: Document, labels: Mapping[str, str]) -> bool:
    """Check labels against one expression of a selector."""
    value = labels.get(requirement["key"])
    values = requirement.get("values", [])
    match requirement["operator"]:
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt" if value and value.isdecimal():
            return int(value) > int(values[0])
        case "Lt" if value and value.isdecimal():
            return int(value) < int(values[0])
    return False


def _accepts(node: Document, pod: Document) -> bool:
    tolerations = pod["spec"].get("tolerations", [])
    taints = [taint for taint in node["spec"].get("taints", []) if taint["effect"] != "PreferNoSchedule"]
    return (
        kube_nodes.is_ready(node)
        and pod["spec"].get("nodeSelector", {}).items() <= node["metadata"]["labels"].items()
        and all(any(tolerates(one, taint) for one in tolerations) for taint in taints)
    )


def _matches_any(terms: Sequence[Document], node: Document) -> bool:
    metadata = node["metadata"]
    return any(
        all(meets(one, metadata["labels"]) for one in term.get("matchExpressions", []))
        and all(meets(one, {"metadata.name": metadata["name"]}) for one in term.get("matchFields", []))
        for term in terms
    )
