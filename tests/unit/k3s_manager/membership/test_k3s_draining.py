"""Which pods a drain evicts, and how a failed drain is judged. The messages come from kubectl 1.34.3."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import StillMember
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.membership.drain import DrainResult, drain, predict_refusal
from homelab.k3s_manager.membership.leave import MembershipChanges
from homelab.model import K3sNode
from homelab.state.vm_notes import parse_time
from support.clock import SteppingClock
from unit.builders import agent_node, k3s_node
from unit.k3s_manager.workloads.test_k3s_budgets import MIN, NODE, Document, budget, pod

EVICTING = 'error when evicting pods/"web-0" -n "default"'
RETRY = f"{EVICTING} (will retry after 5s): Cannot evict pod as it would violate the pod's disruption budget.\n"


def failure(error: str) -> str:
    return (
        f'error: unable to drain node "{NODE}" due to error: {error}, continuing command...\n'
        f"There are pending nodes to be drained:\n {NODE}\n{error}\n"
    )


BARE = failure("cannot delete cannot delete Pods that declare no controller (use --force to override): default/bare")
BUDGET = RETRY * 2 + failure(f"{EVICTING}: global timeout reached: 45s")
TWICE = failure(
    f"{EVICTING}: This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
)
SLOW = failure('error when waiting for pod "db-0" in namespace "default" to terminate: context deadline exceeded')
NO_QUORUM = (
    "Unable to connect to the server: net/http: request canceled (Client.Timeout exceeded while awaiting headers)"
)
NEVER = budget((1, 1, 1, 0), **MIN)
WORKING = budget((2, 1, 2, 1), **MIN)
DB = pod("db-0", labels={})
STOPPING_DB = pod("db-0", "Terminating", labels={})


@dataclass
class Cluster:
    """A cluster of two nodes, in which `kubectl drain` prints `stderr` and leaves the pods `after`."""

    pods: list[Document]
    after: list[Document] = field(default_factory=list)
    budgets: list[Document] = field(default_factory=list)
    stderr: str = ""
    volumes: list[Document] = field(default_factory=list)
    failing: tuple[str, str] | None = None
    """Part of another command that fails, and its message."""
    now: str = "2026-12-26T17:49:59Z"
    """By default, Terminating pods have a second of their grace period left."""
    ran: list[str] = field(default_factory=list)
    where = "the server"
    ssh_command = "ssh server"
    config = SimpleNamespace(is_join_wanted=True)

    def nodes(self) -> tuple[K3sNode, ...]:
        return tuple(agent_node(name, labels={"kubernetes.io/hostname": name}) for name in (NODE, "other"))

    def ask(self, request: Any) -> Any:
        return request(K3sServer(cast(Any, self), "192.0.2.10"))

    def run(self, command: list[str], **_options: Any) -> CommandResult:
        if command[0] == "date":
            return CommandResult(0, str(parse_time(self.now)), "")
        line = " ".join(command[command.index("kubectl") + 1 :])
        self.ran.append(line)
        if self.failing and self.failing[0] in line:
            return CommandResult(1, "", self.failing[1])
        if line.startswith("drain"):
            self.pods = self.after
            return CommandResult(int(bool(self.stderr)), "", self.stderr)
        answers = {"/pods?": self.pods, "poddisruptionbudgets": self.budgets, "get pv": self.volumes}
        text = json.dumps({"items": next((items for part, items in answers.items() if part in line), [])})
        return CommandResult(0, "" if "get crd" in line else text, "", text.encode())

    def drain(self, *, comes_back: bool = True) -> DrainResult:
        return drain(cast(ServerPool, self), NODE, comes_back=comes_back)


def with_host_path(path: str, **spec: Any) -> Document:
    document = pod()
    document["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    document["spec"] |= {"volumes": [{"name": "data", "hostPath": {"path": path}}], **spec}
    return document


@pytest.mark.parametrize(
    ("pods", "is_refused"),
    [
        ([DB], False),
        ([DB, pod("bare", owner="")], True),
        ([pod("bare", "Terminating", owner="")], False),
        ([pod("bare", "Succeeded", owner="")], False),
    ],
)
def test_only_a_running_pod_without_a_controller_is_predicted_to_block_the_drain(pods, is_refused):
    cluster = Cluster(pods)

    assert (predict_refusal(cast(ServerPool, cluster), NODE) is not None) is is_refused
    assert not any(line.startswith(("drain", "label")) for line in cluster.ran)


FAILED = {
    "no controller": (
        Cluster([pod("bare", owner=""), DB], [pod("bare", owner=""), DB], [], BARE),
        "no controller would recreate default/bare on",
        "kubectl delete pod -n default bare",
    ),
    "two budgets": (
        Cluster([pod()], [pod()], [WORKING, budget((2, 1, 2, 1), "too", **MIN)], TWICE),
        "several disruption budgets select it: default/web, default/too",
        "kubectl get pdb -n default",
    ),
    "slow pod": (Cluster([DB], [STOPPING_DB], [], SLOW), "default/db-0 did not stop", f"spec.nodeName={NODE}"),
    "slow pod after a budget retry that succeeded": (
        Cluster([pod(), DB], [STOPPING_DB], [WORKING], RETRY + SLOW),
        "default/db-0 did not stop",
        "Terminating",
    ),
    "slow pod beside a budget that never allows": (
        Cluster([pod(), DB], [pod(), STOPPING_DB], [NEVER], BUDGET + SLOW),
        "default/db-0 did not stop",
        "Terminating",
    ),
    "budget that waits for a replica": (
        Cluster([pod()], [pod(), pod("web-1", "Pending", node="other")], [budget((2, 1, 1, 0), **MIN)], BUDGET),
        "a disruption budget forbids evicting default/web-0",
        "kubectl get pdb -A",
    ),
    "kubectl gave up early": (
        Cluster([pod()], [pod()], [WORKING], "warning\nerror: boom\n\n"),
        "default/web-0 was not evicted: error: boom",
        f"kubectl drain {NODE}",
    ),
    "lost quorum": (
        Cluster([DB], [DB], [], NO_QUORUM, failing=("poddisruptionbudgets", NO_QUORUM)),
        "Client.Timeout exceeded",
        "quorum",
    ),
    "lost quorum, other wording": (
        Cluster([DB], failing=("/pods?", "Unable to connect to the server: context deadline exceeded")),
        "context deadline exceeded",
        "quorum",
    ),
}


@pytest.mark.parametrize(("cluster", "why", "cure"), FAILED.values(), ids=list(FAILED))
def test_failed_drain_is_explained_by_the_pods_that_remain(cluster: Cluster, why: str, cure: str) -> None:
    with pytest.raises(StillMember) as error:
        cluster.drain()

    assert error.value.what == f"cannot drain {NODE}"
    assert why in error.value.why
    assert cure in error.value.cure


def test_pod_whose_budget_never_allows_eviction_stays_only_on_a_node_that_comes_back() -> None:
    cluster = Cluster([pod()], [pod()], [NEVER], BUDGET)

    assert cluster.drain() == DrainResult(held_by_budget=("default/web-0",))
    with pytest.raises(StillMember, match="budget forbids evicting default/web-0"):
        cluster.drain(comes_back=False)


def managed_by(api_version: str) -> Document:
    return NEVER | {"metadata": NEVER["metadata"] | {"ownerReferences": [{"apiVersion": api_version}]}}


REFUSALS = {
    "the only pod": ([pod()], NEVER, True),
    "one CloudNativePG instance": ([pod()], managed_by("postgresql.cnpg.io/v1"), True),
    "a primary with a standby": ([pod(), pod("standby", labels={})], managed_by("postgresql.cnpg.io/v1"), False),
    "another operator's budget": ([pod()], managed_by("kubevirt.io/v1"), False),
    "Longhorn": ([pod(owner="InstanceManager")], NEVER, False),
    "a replica is starting": ([pod(), pod("web-1", "Pending")], budget((2, 1, 1, 0), **MIN), False),
    "not counted yet": ([pod()], budget((0, 0, 0, 0), **MIN), False),
}


@pytest.mark.parametrize(("pods", "refusing", "is_final"), REFUSALS.values(), ids=list(REFUSALS))
def test_drain_waits_for_a_budget_unless_its_refusal_is_final(pods, refusing, is_final) -> None:
    cluster = Cluster(pods, [], [refusing])

    assert cluster.drain().held_by_budget == (("default/web-0",) if is_final else ())
    assert any("--pod-selector" in line for line in cluster.ran) is is_final


def test_removal_that_a_budget_will_never_allow_evicts_nothing() -> None:
    cluster = Cluster([pod()], [], [NEVER])

    with pytest.raises(StillMember, match="budget forbids"):
        cluster.drain(comes_back=False)

    assert not any(line.startswith("drain") for line in cluster.ran)


def test_budget_is_not_passed_over_unless_the_cluster_is_known_to_be_healthy() -> None:
    with pytest.raises(StillMember, match="budget forbids"):
        Cluster([pod()], [pod()], [NEVER], BUDGET, failing=("get crd", NO_QUORUM)).drain()


def test_pod_whose_grace_period_is_over_holds_up_only_a_removal() -> None:
    cluster = Cluster([DB], [STOPPING_DB], [], SLOW, now="2026-12-26T17:50:15Z")

    with pytest.raises(StillMember, match="default/db-0 did not stop"):
        cluster.drain(comes_back=False)
    assert not any("--skip-wait" in line for line in cluster.ran)
    assert cluster.drain() == DrainResult(stuck=("default/db-0",))


def test_drain_succeeds_if_the_last_pod_stops_just_after_kubectl_gave_up() -> None:
    harmless = [pod("daemon", owner="DaemonSet"), pod("static", owner="Node"), pod("hook", "Succeeded", "Job")]
    replacement = pod("db-0", uid="new")

    assert Cluster([DB, *harmless], [replacement, *harmless], [], SLOW).drain() == DrainResult()


@pytest.mark.parametrize(
    ("document", "is_kept"),
    [
        (with_host_path("/opt/app"), True),
        (with_host_path("/opt/app", nodeSelector={"kubernetes.io/hostname": NODE}), False),
        (with_host_path("/var/log"), False),
        (pod(), False),
    ],
    ids=["could move", "pinned", "system path", "no host path"],
)
def test_only_a_pod_that_could_move_without_its_data_is_excluded(document: Document, is_kept: bool) -> None:
    cluster = Cluster([document])

    assert cluster.drain().with_local_data == (("default/web-0",) if is_kept else ())
    assert any("--pod-selector" in line for line in cluster.ran) == is_kept


ON_NODE = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]}


@pytest.mark.parametrize(
    ("source", "is_kept"),
    [
        ({"hostPath": {"path": "/srv/data"}}, True),
        ({"local": {"path": "/srv/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [ON_NODE]}}}, False),
        ({"nfs": {"server": "nas", "path": "/data"}}, False),
    ],
    ids=["host path without affinity", "pinned by its volume", "network storage"],
)
def test_pod_with_a_claim_is_excluded_only_if_it_would_leave_the_volume_behind(source: Document, is_kept: bool) -> None:
    document = pod()
    document["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    volume = {"metadata": {"name": "data"}, "spec": source | {"claimRef": {"namespace": "default", "name": "data"}}}

    assert bool(Cluster([document], volumes=[volume]).drain().with_local_data) == is_kept


def test_nothing_is_evicted_if_a_pod_with_local_data_cannot_be_excluded() -> None:
    cluster = Cluster([with_host_path("/opt/app")], failing=("label", "Error from server (Forbidden): denied"))

    with pytest.raises(StillMember, match="denied"):
        cluster.drain()

    assert not any(line.startswith("drain") for line in cluster.ran)


def longhorn_pod(owner: str = "InstanceManager") -> Document:
    return with_host_path("/var/lib/longhorn/engine-binaries") | {"metadata": pod(owner=owner)["metadata"]}


@pytest.mark.parametrize("owner", ["InstanceManager", "BackingImageManager"])
def test_pods_of_longhorn_are_evicted_although_they_have_host_paths(owner: str) -> None:
    cluster = Cluster([longhorn_pod(owner)])

    assert cluster.drain() == DrainResult()
    assert not any("--pod-selector" in line for line in cluster.ran)


def test_node_that_longhorn_holds_may_restart_whatever_the_health_of_the_others_but_is_not_removed() -> None:
    cluster = Cluster([longhorn_pod()], [longhorn_pod()], [NEVER], BUDGET, failing=("get crd", NO_QUORUM))

    assert cluster.drain() == DrainResult(held_by_longhorn=("default/web-0",))
    with pytest.raises(StillMember, match="last healthy replica"):
        cluster.drain(comes_back=False)


@pytest.mark.parametrize(
    ("cluster", "comes_back", "reason"),
    [
        (Cluster([pod()], [pod()], [NEVER], BUDGET), True, ": the disruption budget never allows it"),
        (Cluster([with_host_path("/opt/app")]), False, ", because it has data on this node"),
    ],
    ids=["budget", "local data"],
)
def test_pod_that_stays_on_the_node_is_named_with_the_reason(cluster: Cluster, comes_back: bool, reason: str) -> None:
    notes: list[str] = []
    changes = MembershipChanges(cast(ServerPool, cluster), SteppingClock(), Mock(), Mock(), note=notes.append)

    changes.evict_pods(NODE, comes_back=comes_back)

    assert notes == [f"{NODE}: not evicting default/web-0{reason}"]


@pytest.mark.parametrize(
    ("nodes", "failing", "waits"),
    [
        pytest.param((k3s_node(NODE), k3s_node("other")), None, True, id="one of two servers"),
        pytest.param((k3s_node(NODE), k3s_node("other")), ("cordon", NO_QUORUM), False, id="the cordon fails"),
        pytest.param((k3s_node(NODE), k3s_node("other", is_ready=False)), None, False, id="the last server"),
        pytest.param((agent_node(NODE), k3s_node("one"), k3s_node("two")), None, False, id="an agent"),
    ],
)
def test_drain_waits_for_the_virtual_ip_only_if_it_can_move(monkeypatch, nodes, failing, waits) -> None:
    cluster = Cluster([pod()], failing=failing)
    monkeypatch.setattr(cluster, "nodes", lambda: nodes)
    clock = SteppingClock()
    started_at = clock.now()
    changes = MembershipChanges(cast(ServerPool, cluster), clock, Mock(), Mock(), has_virtual_ip=True)

    changes.evict_pods(NODE, comes_back=True)

    assert (clock.now() > started_at) is waits
    assert cluster.pods == []
