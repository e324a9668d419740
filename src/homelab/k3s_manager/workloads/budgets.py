"""Predicts what the eviction API answers for a pod, and whether waiting can change that answer.

Sources: Kubernetes, pkg/registry/core/pod/storage/eviction.go and pkg/controller/disruption/disruption.go.
"""

from collections.abc import Sequence

from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.workloads.local_data import FINISHED_PHASES, matches_requirement
from homelab.k3s_manager.workloads.pod_specs import condition_of, name_of, owners_of

CLOUDNATIVE_PG = "postgresql.cnpg.io/"


def is_terminating(pod: KubeObject) -> bool:
    """Check whether the pod has been deleted and is still stopping."""
    return "deletionTimestamp" in pod["metadata"]


def needs_eviction(pod: KubeObject) -> bool:
    """Check whether a drain has to stop the pod: it is not finished, not static, and not part of a DaemonSet."""
    return not _is_finished(pod) and not _owner_kinds(pod) & {"DaemonSet", "Node"}


def budgets_of(pod: KubeObject, budgets: Sequence[KubeObject]) -> list[KubeObject]:
    """Return the budgets that the API consults for the pod. It consults none for a pod that is not running."""
    if _is_finished(pod) or is_terminating(pod) or pod.get("status", {}).get("phase") == "Pending":
        return []
    return [budget for budget in budgets if _selects(budget, pod)]


def refuses_eviction(budget: KubeObject, pod: KubeObject) -> bool:
    """Check whether the pod's only budget forbids its eviction now."""
    status = budget.get("status", {})
    is_met = status.get("currentHealthy", 0) >= status.get("desiredHealthy", 0) > 0
    # A pod that is not ready may go without using up the budget, if enough others are healthy or the policy says so.
    if not _is_ready(pod) and (is_met or budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow"):
        return False
    return not status.get("disruptionsAllowed")


def may_recover(budget: KubeObject, pods: Sequence[KubeObject] = ()) -> bool:
    """Check whether the budget allows no eviction now, but will once all its pods are ready.

    Some never will: one that requires its only pod, one that Kubernetes cannot compute because it also selects a Job's
    pod, and those of Longhorn, which removes them itself during a drain. Without the `pods` of the budget's namespace,
    the answer may be a false yes.
    """
    status = budget.get("status", {})
    expected = status.get("expectedPods", 0)
    if isinstance(budget["spec"].get("minAvailable"), int):  # only then does expectedPods count pods, not replicas
        expected -= sum(_selects(budget, pod) and _is_gone_for_good(pod) for pod in pods)
    is_short = status.get("currentHealthy", 0) <= status.get("desiredHealthy", 0) < expected
    return is_short and not status.get("disruptionsAllowed")


def is_refusal_final(budget: KubeObject, pod: KubeObject, pods: Sequence[KubeObject]) -> bool:
    """Check whether a budget that refuses the pod's eviction will still do so after any wait.

    An operator may answer a drain by removing its budget, or by handing the protected role to another pod. For a
    database with one instance, CloudNativePG is known to do neither. `pods` are those of the budget's namespace.
    """
    operators = budget["metadata"].get("ownerReferences", [])
    if not all(operator["apiVersion"].startswith(CLOUDNATIVE_PG) for operator in operators):
        return False

    # A sibling that the budget does not select is a standby, which may take over the protected role.
    siblings = (other for other in pods if owners_of(other) & owners_of(pod) and not _is_gone_for_good(other))
    has_standby = not all(_selects(budget, sibling) for sibling in siblings)
    has_pod_count = bool(budget.get("status", {}).get("expectedPods"))
    return has_pod_count and not has_standby and not may_recover(budget, pods)


def describe_blocking_budgets(
    node_name: str, budgets: Sequence[KubeObject], pods: Sequence[KubeObject]
) -> tuple[str, ...]:
    """Describe each budget that blocks a drain of the node until more of its pods are ready, and name those pods."""
    blocking = {}
    for pod in pods:
        if pod["spec"].get("nodeName") != node_name or not needs_eviction(pod):
            continue
        matching = budgets_of(pod, budgets)
        if len(matching) == 1 and refuses_eviction(matching[0], pod) and may_recover(matching[0], pods):
            blocking[name_of(matching[0])] = matching[0]
    return tuple(_describe(budget, pods) for budget in blocking.values())


def _describe(budget: KubeObject, pods: Sequence[KubeObject]) -> str:
    selected = [pod for pod in pods if _selects(budget, pod) and not _is_gone_for_good(pod)]
    unready = ", ".join(name_of(pod) for pod in selected if not _is_ready(pod))
    cause = f"these pods are not ready: {unready}" if unready else "some of its pods are missing"
    return f"the disruption budget {name_of(budget)} allows no eviction while {cause}"


def _selects(budget: KubeObject, pod: KubeObject) -> bool:
    selector = budget["spec"].get("selector")
    if selector is None or pod["metadata"]["namespace"] != budget["metadata"]["namespace"]:
        return False
    labels = pod["metadata"].get("labels") or {}
    has_labels = all(labels.get(key) == value for key, value in (selector.get("matchLabels") or {}).items())
    return has_labels and all(
        matches_requirement(expression, labels) for expression in selector.get("matchExpressions") or []
    )


def _is_gone_for_good(pod: KubeObject) -> bool:
    """Check whether the pod will never be ready again. A StatefulSet's pod comes back under the same name."""
    return (_is_finished(pod) or is_terminating(pod)) and "StatefulSet" not in _owner_kinds(pod)


def _is_finished(pod: KubeObject) -> bool:
    return pod.get("status", {}).get("phase") in FINISHED_PHASES


def _is_ready(pod: KubeObject) -> bool:
    return not is_terminating(pod) and condition_of(pod, "Ready").get("status") == "True"


def _owner_kinds(pod: KubeObject) -> set[str]:
    return {kind for kind, _ in owners_of(pod)}
