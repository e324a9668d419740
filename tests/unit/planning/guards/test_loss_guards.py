"""Guards that even a forced manual deletion cannot override, because the k3s cluster would be lost."""

from __future__ import annotations

import pytest

from homelab.errors import Problem
from homelab.model import DeletionRisks, K3sFacts, K3sNode
from homelab.planning.guards.k3s import cluster_loss_guards, must_leave_etcd_before_stop
from unit.builders import OTHER_UUID, STOPPED, agent_node, k3s_cluster, k3s_node, servers, vm

NAME = "k3s-vm-pve1"
UNASKED = K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route", "look"))


@pytest.mark.parametrize(
    "cluster",
    [
        K3sFacts(is_wanted=False),
        k3s_cluster(k3s_node("first", system_uuid=OTHER_UUID)),
        k3s_cluster(agent_node(NAME)),
        k3s_cluster(k3s_node(NAME, system_uuid=OTHER_UUID)),
        k3s_cluster(k3s_node(NAME), *servers(2)),
        k3s_cluster(k3s_node(NAME, is_etcd=False, is_etcd_voter=False), *servers(1)),
    ],
    ids=["no-cluster", "no-member", "agent", "clone", "three-voters", "learner"],
)
def test_vm_that_the_cluster_does_not_need_may_be_deleted_running_or_stopped(cluster: K3sFacts) -> None:
    assert [cluster_loss_guards(found, cluster) for found in (vm(), vm(**STOPPED))] == [(), ()]
    assert not must_leave_etcd_before_stop(vm(), cluster)


@pytest.mark.parametrize("others", [servers(1), servers(3, is_ready=False)], ids=["one-of-two", "one-of-four"])
def test_voter_needed_for_quorum_can_leave_only_while_running(
    others: list[K3sNode],
) -> None:
    cluster = k3s_cluster(k3s_node(NAME), *others)

    assert cluster_loss_guards(vm(), cluster) == ()
    assert must_leave_etcd_before_stop(vm(), cluster)
    (guard,) = cluster_loss_guards(vm(**STOPPED), cluster)
    assert guard.sentence == "etcd has no quorum without it, so it cannot be removed from etcd"
    assert guard.cure == "To start the VM, run on pve1:\n  qm start 107"


def test_running_voter_that_is_not_ready_is_not_advised_to_start() -> None:
    cluster = k3s_cluster(k3s_node(NAME, is_ready=False), *servers(1))

    (guard,) = cluster_loss_guards(vm(), cluster)

    assert guard.sentence == "etcd has no quorum without it, so it cannot be removed from etcd"
    assert "qm start" not in guard.cure


def test_a_voter_without_which_the_others_have_no_majority_is_kept() -> None:
    (guard,) = cluster_loss_guards(vm(), k3s_cluster(k3s_node(NAME), *servers(2, is_ready=False)))

    assert guard.sentence == "etcd would lose its quorum: only 1 of the remaining voters is healthy"
    assert "kubectl get nodes" in guard.cure


def test_the_last_ready_server_is_kept() -> None:
    sqlite = {"is_etcd": False, "is_etcd_voter": False}
    alone = K3sFacts(is_wanted=True, nodes=(k3s_node(NAME, **sqlite), agent_node("a")), server_address="192.0.2.99")

    (guard,) = cluster_loss_guards(vm(), alone)

    assert guard.sentence == "it is the last Ready server of the k3s cluster"


def test_server_that_has_answered_may_go_because_another_one_can_remove_it() -> None:
    assert cluster_loss_guards(vm(), k3s_cluster(k3s_node(NAME, addresses=("192.0.2.10",)), *servers(3))) == ()


@pytest.mark.parametrize(("tags", "is_kept"), [("homelab", True), ("homelab;homelab-agent", False)])
def test_only_an_agent_is_a_known_non_voter_while_the_cluster_is_unreachable(tags: str, is_kept: bool) -> None:
    sentences = [guard.sentence for guard in cluster_loss_guards(vm({"tags": tags}), UNASKED)]

    assert bool(sentences) is is_kept
    assert all("etcd may lose its quorum" in sentence for sentence in sentences)


@pytest.mark.parametrize(
    ("tags", "cluster", "is_kept"),
    [
        pytest.param("homelab;homelab-server", K3sFacts(is_wanted=False), True, id="server"),
        pytest.param("homelab;homelab-agent", K3sFacts(is_wanted=False), False, id="agent"),
        pytest.param("homelab;homelab-server", k3s_cluster(k3s_node(NAME), *servers(2)), False, id="cluster-in-env"),
    ],
)
def test_server_is_kept_while_env_does_not_name_its_cluster(tags: str, cluster: K3sFacts, is_kept: bool) -> None:
    assert bool(cluster_loss_guards(vm({"tags": tags}), cluster)) is is_kept


@pytest.mark.parametrize(
    ("nodeless_members", "is_needed"),
    [
        pytest.param((), False, id="none"),
        pytest.param(("gone-1234abcd",), True, id="one"),
        pytest.param(None, False, id="unreadable-list-has-a-guard-that-force-overrides"),
    ],
)
def test_etcd_member_without_a_node_counts_as_a_voter_that_is_down(
    nodeless_members: tuple[str, ...] | None, is_needed: bool
) -> None:
    cluster = k3s_cluster(k3s_node(NAME), *servers(2))
    risks = DeletionRisks(nodeless_members=nodeless_members)

    assert bool(cluster_loss_guards(vm(**STOPPED), cluster, risks)) is is_needed
    assert must_leave_etcd_before_stop(vm(), cluster, risks) is is_needed


@pytest.mark.parametrize("others", [[], servers(2, is_ready=False)], ids=["external-database", "etcd-lacks-quorum"])
def test_server_without_a_vote_costs_no_quorum(others: list[K3sNode]) -> None:
    cluster = k3s_cluster(k3s_node(NAME, is_etcd=False, is_etcd_voter=False), *others)

    assert cluster_loss_guards(vm(**STOPPED), cluster) == ()
    assert not must_leave_etcd_before_stop(vm(), cluster)


def test_agent_costs_no_quorum_even_if_no_server_is_ready() -> None:
    cluster = K3sFacts(is_wanted=True, nodes=(agent_node(NAME), *servers(1, is_ready=False)))

    assert cluster_loss_guards(vm(), cluster) == ()


def test_vm_without_a_uuid_may_be_the_last_server_if_that_has_none_either() -> None:
    cluster = K3sFacts(is_wanted=True, nodes=(k3s_node("first", system_uuid=""),))

    (guard,) = cluster_loss_guards(vm({"smbios1": ""}), cluster)

    assert guard.sentence == "it is the last Ready server of the k3s cluster"


def test_server_that_is_not_ready_cannot_take_over() -> None:
    cluster = K3sFacts(is_wanted=True, nodes=(k3s_node(NAME), *servers(1, is_ready=False)))

    (guard,) = cluster_loss_guards(vm(), cluster)

    assert guard.sentence == "it is the last Ready server of the k3s cluster"


def test_server_that_has_left_a_node_under_an_earlier_name_is_judged_by_its_present_node() -> None:
    earlier = k3s_node("earlier", is_ready=False, is_etcd=False, is_etcd_voter=False)
    cluster = K3sFacts(is_wanted=True, nodes=(earlier, k3s_node(NAME)))

    (guard,) = cluster_loss_guards(vm(), cluster)

    assert guard.sentence == "it is the last Ready server of the k3s cluster"
