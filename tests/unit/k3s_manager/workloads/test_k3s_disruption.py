"""Which conditions delay taking a node down, and which are ignored because waiting would not help."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.parsers import EtcdMember
from homelab.k3s_manager.workloads.disruption import (
    budgets_to_wait_for,
    count_ready_pods,
    describe_lost_pods,
    describe_unhealthy,
    limit_to_eligible_nodes,
    nodes_to_wait_for,
)
from homelab.k3s_manager.workloads.longhorn_volumes import describe_unsafe_volumes, list_volumes_going_offline
from unit.builders import agent_node, k3s_node, servers

TWO, THREE = {"a", "b"}, {"a", "b", "c"}


def item(kind: str, name: str = "web", **fields: Any) -> dict[str, Any]:
    return {"kind": kind, "metadata": {"name": name, "namespace": "default"}, **fields}


# --- Nodes and etcd -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "members", "missing"),
    [
        ({}, ["one-1", "two-2"], ""),
        ({"is_ready": False}, ["one-1", "two-2"], "not Ready: two"),
        ({"is_etcd_healthy": False}, ["one-1", "two-2"], "not Ready: two"),
        ({}, ["one-1", "two-2", "gone-3"], "etcd member without a k3s node: gone-3"),
    ],
)
def test_members_that_are_not_healthy_are_named(changes: dict[str, Any], members: list[str], missing: str) -> None:
    nodes = [k3s_node("one"), k3s_node("two", **changes), agent_node("agent")]

    assert describe_unhealthy(nodes, [EtcdMember(name) for name in members]) == missing


def test_learner_is_awaited_but_the_target_machine_is_not() -> None:
    nodes = [k3s_node("one", is_ready=False), k3s_node("two")]
    members = [EtcdMember("one-1"), EtcdMember("two-2", is_learner=True)]

    assert describe_unhealthy(nodes, members, except_name="one") == "non-voting etcd member: two-2"


# --- pods ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "spec", "status", "reasons"),
    [
        (2, {"replicas": 2}, {"readyReplicas": 2}, ()),
        (2, {"replicas": 2}, {"readyReplicas": 1}, ("deployment default/web has 1 of 2 pods ready",)),
        (2, {"replicas": 2}, {}, ("deployment default/web has 0 of 2 pods ready",)),
        (1, {}, {}, ("deployment default/web has 0 of 1 pods ready",)),
        (1, {"replicas": 2}, {"readyReplicas": 1}, ()),
        (3, {"replicas": 1}, {"readyReplicas": 1}, ()),
        (3, {"replicas": 0}, {}, ()),
        (0, {"replicas": 2}, {}, ()),
    ],
    ids=[
        "all there",
        "one is not back",
        "none is back",
        "one is the default",
        "no fewer than before",
        "scaled down meanwhile",
        "switched off meanwhile",
        "never were there",
    ],
)
def test_missing_pods_are_awaited_while_they_are_still_desired(
    before: int, spec: dict[str, Any], status: dict[str, Any], reasons: tuple[str, ...]
) -> None:
    assert (
        describe_lost_pods([item("Deployment", spec=spec, status=status)], {"deployment default/web": before})
        == reasons
    )


def test_only_workloads_are_counted_and_one_that_a_user_has_deleted_is_not_waited_for() -> None:
    found = [
        item("StatefulSet", "db", spec={}, status={"readyReplicas": 1}),
        item("Deployment", spec={"replicas": 1}),
        item("PodDisruptionBudget", spec={}, status={}),
    ]
    before = count_ready_pods(found)

    assert before == {"statefulset default/db": 1, "deployment default/web": 0}
    assert describe_lost_pods(found[1:], before) == ()


# --- Longhorn -----------------------------------------------------------------------------------------------------


def volume(robustness: str = "degraded", state: str = "attached", **status: Any) -> dict[str, Any]:
    status = {"robustness": robustness, "state": state, **status}
    return item("Volume", "pvc-1", spec={"numberOfReplicas": 3}, status=status)


def replica(node: str, *, is_healthy: bool = True, has_failed: bool = False, of: str = "pvc-1") -> dict[str, Any]:
    times = {"healthyAt": "2026-12-22T03:00:00Z" * is_healthy, "failedAt": "2026-12-22T04:00:00Z" * has_failed}
    return item("Replica", spec={"volumeName": of, "nodeID": node, **times})


BOTH = [replica("a"), replica("b")]
UNPLACED = replica("", is_healthy=False)
NOT_SCHEDULED = {"conditions": [{"type": "Scheduled", "status": "False", "reason": "ReplicaSchedulingFailure"}]}
REBUILDS = ("Longhorn is rebuilding 1 volume (pvc-1)",)


@pytest.mark.parametrize(
    ("nodes", "found", "reasons"),
    [
        (THREE, [volume("healthy"), *BOTH, replica("c")], ()),
        (THREE, [volume(), *BOTH, replica("c", is_healthy=False)], REBUILDS),
        (THREE, [volume(), *BOTH, replica("c", has_failed=True)], REBUILDS),
        (THREE, [volume(), *BOTH, replica("gone", has_failed=True)], REBUILDS),
        (THREE, [volume(**NOT_SCHEDULED), *BOTH, UNPLACED], ()),
        (TWO, [volume(), *BOTH], ()),
        (TWO, [volume(**NOT_SCHEDULED), *BOTH, UNPLACED], ()),
        (TWO, [volume(**NOT_SCHEDULED), replica("a"), replica("b", is_healthy=False), UNPLACED], REBUILDS),
        (TWO, [volume(), *BOTH, replica("b", of="pvc-2", is_healthy=False)], ()),
        ({"a"}, [volume(**NOT_SCHEDULED), replica("a"), UNPLACED], ()),
        ({"a"}, [volume(), replica("a"), replica("a", has_failed=True)], ()),
        (TWO, [volume("degraded", "detached"), replica("a", has_failed=True)], ()),
        (
            TWO,
            [volume("faulted"), replica("a", has_failed=True)],
            ("Longhorn has no healthy replica of 1 volume (pvc-1)",),
        ),
        (TWO, [volume("unknown")], ("Longhorn does not know the state of 1 volume (pvc-1)",)),
        (TWO, [volume("faulted", "creating")], ()),
        (TWO, [item("Volume", spec={"numberOfReplicas": 3})], ()),
    ],
    ids=[
        "healthy",
        "being rebuilt",
        "about to be rebuilt",
        "about to be placed on another Node",
        "no disk has room for the third",
        "three replicas for two Nodes",
        "the same, and Longhorn has noted it",
        "the same, and the second is being rebuilt",
        "another volume's replica is being rebuilt",
        "one VM",
        "one VM, with an old replica",
        "not in use",
        "no replica left",
        "engine silent",
        "never could be made",
        "just created",
    ],
)
def test_volume_is_awaited_if_it_is_in_use_and_recovering(
    nodes: set[str], found: list[dict[str, Any]], reasons: tuple[str, ...]
) -> None:
    assert describe_unsafe_volumes(found, nodes) == reasons


def test_volumes_are_named_by_claim_and_long_lists_are_shortened() -> None:
    known = {"kubernetesStatus": {"namespace": "media", "pvcName": "films"}}

    assert describe_unsafe_volumes([volume(**known)], TWO) == ("Longhorn is rebuilding 1 volume (media/films)",)
    assert describe_unsafe_volumes([volume()] * 4, TWO) == (
        "Longhorn is rebuilding 4 volumes (pvc-1, pvc-1, pvc-1, ...)",
    )


@pytest.mark.parametrize(
    ("replicas", "leaving", "online", "offline"),
    [
        (BOTH, {"a"}, THREE, []),
        (BOTH, {"c"}, {"c"}, []),
        (BOTH, {"a", "b"}, THREE, ["pvc-1"]),
        (BOTH, {"a"}, {"a", "c"}, ["pvc-1"]),
        ([replica("a"), replica("b", has_failed=True)], {"a"}, THREE, ["pvc-1"]),
    ],
)
def test_volume_goes_offline_with_its_last_healthy_replica(replicas, leaving, online, offline) -> None:
    assert list_volumes_going_offline([volume(state="detached"), *replicas], leaving, online) == offline


# --- without an answer from the cluster ---------------------------------------------------------------------------

MUTE = Unreachable("no server answers")


def test_cluster_that_cannot_be_read_is_waited_for_but_not_blamed_on_a_budget() -> None:
    servers = Mock(nodes=Mock(side_effect=MUTE), ask=Mock(side_effect=MUTE))

    assert nodes_to_wait_for(servers, "a") == ["no server answers"]
    assert budgets_to_wait_for(servers, "a") == ()


def test_no_budget_is_read_without_a_cluster() -> None:
    servers = Mock(config=Mock(is_join_wanted=False))

    assert budgets_to_wait_for(servers, "a") == ()
    servers.ask.assert_not_called()


@pytest.mark.parametrize(("last", "pods"), [({}, 3), ({"is_cordoned": True}, 2), ({"taints": ("gpu:NoSchedule",)}, 2)])
def test_system_pod_that_cannot_return_to_its_node_is_not_waited_for(last, pods):
    before = {"deployment kube-system/coredns": 3, "deployment kube-system/traefik": 1, "deployment default/web": 3}

    assert list(limit_to_eligible_nodes(before, servers(3, **last)).values()) == [pods, 1, 3]
