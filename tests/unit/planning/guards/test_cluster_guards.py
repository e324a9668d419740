"""The k3s guards against deleting a VM."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from homelab.errors import Problem
from homelab.model import Attachments, DeletionRisks, K3sFacts, RiskAssessment
from homelab.model.settings import Operation, VmRequest
from homelab.planning.guards.k3s import k3s_guards
from homelab.planning.guards.overrides import (
    respected_by_allow_data_loss,
    respected_by_force_delete,
    respected_by_force_replace,
)
from homelab.planning.guards.rules import find_deletion_guards, find_rebuild_guards
from homelab.planning.specification.data_disk import OPTIONS
from support.changes import replace
from unit.builders import OTHER_UUID, STOPPED, UUID, agent_node, k3s_cluster, k3s_node, node_config, servers, vm

NAME = "k3s-vm-pve1"


# --- what the cluster says ---------------------------------------------------------------------------------------


def test_without_a_configured_cluster_an_unjoined_vm_may_be_deleted() -> None:
    assert k3s_guards(vm(), K3sFacts(is_wanted=False)) == ()


@pytest.mark.parametrize(
    "shown",
    [
        {"tags": "homelab;homelab-server"},
        {"tags": "homelab;homelab-agent"},
        {"description": "homelab: member of k3s cluster 32011da68320"},
    ],
    ids=["server", "agent", "by-its-notes"],
)
def test_without_a_configured_cluster_a_joined_vm_is_kept(shown: dict[str, str]) -> None:
    (guard,) = k3s_guards(vm(shown), K3sFacts(is_wanted=False))

    assert "joined" in guard.sentence
    assert "K3S_EXISTING_NODE_IP" in guard.cure


@pytest.mark.parametrize("cure", ["check the cable", ""])
def test_any_vm_may_be_a_member_while_the_cluster_is_unreachable(cure: str) -> None:
    unknown = K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route", cure))

    (guard,) = k3s_guards(vm(), unknown)

    assert "may be part of the cluster" in guard.sentence
    assert (cure or "K3S_EXISTING_NODE_IP") in guard.cure


def test_a_vm_that_is_not_a_member_may_be_deleted() -> None:
    assert k3s_guards(vm(), k3s_cluster(k3s_node("first", system_uuid=OTHER_UUID))) == ()


@pytest.mark.parametrize(
    ("other_cluster", "sentence"),
    [
        ("0a1b2c3d4e5f", "it is a member of k3s cluster 0a1b2c3d4e5f, not of the one at 192.0.2.10"),
        (None, "it is a member of a k3s cluster, but the one at 192.0.2.10 does not know it"),
    ],
)
def test_a_vm_that_is_or_may_be_a_member_of_another_cluster_is_kept(other_cluster, sentence):
    cluster = replace(k3s_cluster(k3s_node("first", system_uuid=OTHER_UUID)), server_address="192.0.2.10")

    (guard,) = k3s_guards(vm(), cluster, DeletionRisks(other_cluster=other_cluster))

    assert guard.sentence == sentence
    assert "python -m homelab.main forget-cluster" in guard.cure


def test_an_agent_may_be_deleted_however_few_servers_there_are() -> None:
    cluster = k3s_cluster(k3s_node("first", system_uuid=OTHER_UUID), agent_node(NAME))

    assert k3s_guards(vm({"tags": "homelab;homelab-agent"}, **STOPPED), cluster) == ()


def test_another_machine_that_is_ready_under_its_name_forbids_deleting() -> None:
    cluster = k3s_cluster(agent_node(NAME, system_uuid=OTHER_UUID))

    (guard,) = k3s_guards(vm(**STOPPED), cluster)

    assert "another machine is already a Ready k3s node" in guard.sentence
    assert "VM_NAME_n" in guard.cure


def test_stale_node_does_not_block_deletion() -> None:
    cluster = k3s_cluster(agent_node(NAME, system_uuid=OTHER_UUID, is_ready=False))

    assert k3s_guards(vm(**STOPPED), cluster) == ()


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param({"server_address": "192.0.2.1", "listed": ("192.0.2.1",)}, id="only-it-is-listed"),
        pytest.param({"server_address": "192.0.2.1", "listed": ("192.0.2.1", "other-0")}, id="another-is-listed"),
        pytest.param({"server_address": "k3s.lan", "answered_by": NAME}, id="it-answers-under-a-name"),
        pytest.param({"server_address": "k3s.lan", "answered_by": "other-0"}, id="another-answers"),
        pytest.param({"server_address": "k3s.lan", "answered_by": ""}, id="unknown-who-answers"),
    ],
)
def test_server_in_k3s_existing_node_ip_is_not_special_while_the_others_are_ready(answer: dict[str, Any]) -> None:
    cluster = replace(k3s_cluster(k3s_node(NAME, addresses=("192.0.2.1",)), *servers(3)), **answer)

    assert k3s_guards(vm(), cluster) == ()


@pytest.mark.parametrize("is_ready", [True, False], ids=["still-looks-ready", "not-ready"])
def test_a_stopped_server_among_three_voters_may_be_deleted_while_the_others_are_healthy(is_ready: bool) -> None:
    assert k3s_guards(vm(**STOPPED), k3s_cluster(k3s_node(NAME, is_ready=is_ready), *servers(2))) == ()


@pytest.mark.parametrize("state", [{}, STOPPED], ids=["running", "stopped"])
def test_one_of_two_voters_is_kept(state: Mapping[str, Any]) -> None:
    (guard,) = k3s_guards(vm(**state), k3s_cluster(k3s_node(NAME), *servers(1)))

    assert (
        guard.sentence
        == "it is or was a k3s server, and etcd has only 2 of the 3 voters that it needs to tolerate losing one"
    )
    assert "make another node a server" in guard.cure


@pytest.mark.parametrize("how", [{"is_ready": False}, {"is_etcd_healthy": False}], ids=["not-ready", "unhealthy"])
def test_another_voter_that_is_down_must_be_recovered_first(how: dict[str, bool]) -> None:
    (guard,) = k3s_guards(vm(**STOPPED), k3s_cluster(k3s_node(NAME), *servers(2, **how)))

    assert guard.sentence == "it is or was a k3s server, and another etcd member is unhealthy or not a voter yet (last)"
    assert "kubectl get nodes" in guard.cure


@pytest.mark.parametrize(
    ("nodeless_members", "said", "cure"),
    [
        (("gone-1234abcd",), "etcd has a member without a k3s node (gone-1234abcd)", "etcdctl"),
        (None, "the list of etcd members cannot be read", "/db/info"),
    ],
)
def test_server_is_kept_while_etcd_has_a_member_without_a_node(
    nodeless_members: tuple[str, ...] | None, said: str, cure: str
) -> None:
    (guard,) = k3s_guards(
        vm(**STOPPED), k3s_cluster(k3s_node(NAME), *servers(3)), DeletionRisks(nodeless_members=nodeless_members)
    )

    assert said in guard.sentence
    assert cure in guard.cure
    assert (
        k3s_guards(
            vm(**STOPPED), k3s_cluster(agent_node(NAME), *servers(3)), DeletionRisks(nodeless_members=nodeless_members)
        )
        == ()
    )


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (("default/db (volume pvc-1, local-path)",), "would be lost: default/db (volume pvc-1, local-path)"),
        (tuple("abcdefg"), "would be lost: a, b, c, d, e and 2 more"),
        (None, "homelab cannot check which data is stored on its k3s node"),
    ],
)
def test_data_that_only_this_machine_has_forbids_deleting_until_a_user_gives_it_up(
    data: tuple[str, ...] | None, said: str
) -> None:
    cluster, consent = k3s_cluster(agent_node(NAME), *servers(1)), f"homelab --allow-data-loss {NAME}"
    found = k3s_guards(vm(), cluster, DeletionRisks(data=data), consent=consent)

    (guard,) = found
    assert said in guard.sentence
    assert guard.cure.endswith(f"\nTo accept the loss, run:\n  {consent}")
    assert respected_by_force_replace(found) == respected_by_force_delete(found) == found
    assert respected_by_allow_data_loss(found) == ()


def test_a_machine_that_has_left_has_nothing_more_to_lose() -> None:
    cluster = k3s_cluster(*servers(1))

    assert k3s_guards(vm(**STOPPED), cluster, DeletionRisks(data=("db",)), is_resumed=True) == ()


def test_server_without_a_node_is_needed_only_while_it_is_an_etcd_member() -> None:
    was_server = vm({"tags": "homelab;homelab-server"}, **STOPPED)

    assert k3s_guards(was_server, k3s_cluster(*servers(2))) == ()
    (guard,) = k3s_guards(was_server, k3s_cluster(*servers(2)), DeletionRisks(nodeless_members=(f"{NAME}-1234abcd",)))
    assert f"it is or was a k3s server, and etcd has a member without a k3s node ({NAME}-1234abcd)" in guard.sentence


def test_a_server_whose_membership_an_earlier_run_has_ended_may_be_deleted_while_there_is_a_quorum() -> None:
    gone = vm({"tags": "homelab;homelab-server"}, **STOPPED)
    left = [k3s_node(f"k3s-vm-pve{n}", system_uuid=OTHER_UUID, is_ready=n < 4) for n in (2, 3, 4, 5)]

    assert k3s_guards(gone, k3s_cluster(*left[:3]), is_resumed=True) == ()
    assert len(k3s_guards(gone, k3s_cluster(*left[:3]))) == 1
    assert k3s_guards(gone, k3s_cluster(agent_node("k3s-vm-pve2", system_uuid=OTHER_UUID)), is_resumed=True) == ()
    (lost,) = k3s_guards(gone, k3s_cluster(*left), is_resumed=True)
    assert lost.sentence == "etcd has lost its quorum without it (2 of 4 voters are healthy)"
    assert "kubectl get nodes" in lost.cure


def test_a_machine_that_has_taken_the_name_of_one_that_was_leaving_forbids_deleting() -> None:
    (namesake,) = k3s_guards(
        vm({"tags": "homelab;homelab-server"}, **STOPPED),
        k3s_cluster(k3s_node("k3s-vm-pve1", system_uuid=OTHER_UUID)),
        is_resumed=True,
    )
    assert namesake.sentence == "another machine is already a Ready k3s node named k3s-vm-pve1"


def test_the_only_server_of_an_sqlite_cluster_is_kept() -> None:
    (guard,) = k3s_guards(vm(), k3s_cluster(k3s_node(NAME, is_etcd=False, is_etcd_voter=False)))

    assert "is or was a k3s server" in guard.sentence


def test_a_stopped_server_may_be_deleted_where_three_other_voters_are_healthy() -> None:
    assert k3s_guards(vm(**STOPPED), k3s_cluster(k3s_node(NAME, is_ready=False), *servers(3))) == ()


def test_a_running_server_counts_among_three_healthy_voters() -> None:
    assert k3s_guards(vm(), k3s_cluster(k3s_node(NAME), *servers(2))) == ()


def test_a_server_is_kept_while_another_voter_is_not_healthy() -> None:
    cluster = k3s_cluster(k3s_node(NAME, is_ready=False), *servers(4, is_ready=False))

    (guard,) = k3s_guards(vm(**STOPPED), cluster)

    assert guard.sentence == "it is or was a k3s server, and another etcd member is unhealthy or not a voter yet (last)"
    assert "kubectl get nodes" in guard.cure


def test_a_learner_is_not_a_voter_yet() -> None:
    cluster = k3s_cluster(k3s_node(NAME), *servers(3, is_etcd_voter=False))

    (guard,) = k3s_guards(vm(**STOPPED), cluster)

    assert "not a voter yet (last)" in guard.sentence


def test_a_server_under_another_name_is_known_by_its_uuid() -> None:
    (guard,) = k3s_guards(vm(**STOPPED), k3s_cluster(k3s_node("renamed"), *servers(1)))

    assert "etcd has only 2 of" in guard.sentence


@pytest.mark.parametrize("other", [{"is_ready": False}, {"is_server": False}, {"system_uuid": UUID}])
def test_listed_machine_that_is_no_other_ready_server_cannot_replace_the_first(other: dict[str, Any]) -> None:
    beside = k3s_node("beside", **{"system_uuid": OTHER_UUID, **other})
    cluster = K3sFacts(is_wanted=True, nodes=(beside,), server_address="192.0.2.1", listed=("192.0.2.1", "beside"))

    assert not cluster.has_other_join_server(UUID)


@pytest.mark.parametrize(("stopped_at", "ending"), [(1.0, " start last"), (None, "kubectl get nodes")])
def test_server_that_is_stopped_on_purpose_is_to_be_started(stopped_at: float | None, ending: str) -> None:
    cluster = k3s_cluster(k3s_node(NAME), *servers(2, is_ready=False, stopped_at=stopped_at))

    (guard,) = k3s_guards(vm(), cluster)

    assert guard.cure.endswith(ending)


@pytest.mark.parametrize(("tags", "offers_deletion"), [("homelab", True), ("homelab;homelab-server", False)])
def test_first_server_of_a_new_cluster_may_be_abandoned_only_until_it_has_joined(tags, offers_deletion) -> None:
    risk_assessment = RiskAssessment(Attachments(), DeletionRisks(), is_bootstrapping=True)

    guards = find_deletion_guards(vm({"tags": tags}), NAME, K3sFacts(is_wanted=False), risk_assessment, "")

    (cure,) = (guard.cure for guard in guards if guard.sentence == "a k3s cluster is being created on it")
    assert "create-cluster" in cure
    assert ("delete-vm pve1 107 --force" in cure) is offers_deletion


def test_server_that_has_to_leave_etcd_only_for_its_new_address_is_told_so() -> None:
    found = vm({"ipconfig0": "ip=192.0.2.5/24", "scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS}"})
    block = node_config(ip_config="ip=192.0.2.6/24")
    cluster = k3s_cluster(k3s_node(NAME), *servers(2, is_ready=False))
    risk_assessment = RiskAssessment(Attachments(), DeletionRisks())

    (guard,) = find_rebuild_guards(found, block, cluster, risk_assessment, VmRequest(Operation.REBUILD))

    assert guard.sentence.startswith(
        "CLOUD_IP_CONFIG_1 changes its address, so it has to join the cluster again, but it is or was a k3s server"
    )
    assert "another etcd member is unhealthy" in guard.sentence


def test_resumed_removal_still_guards_the_data_of_a_node_that_has_not_left() -> None:
    cluster = k3s_cluster(agent_node(NAME), *servers(1))

    (guard,) = k3s_guards(vm(**STOPPED), cluster, DeletionRisks(data=("db",)), is_resumed=True)

    assert guard.protects_data


def test_stale_server_node_with_the_name_of_the_vm_counts_as_its_own() -> None:
    """That Node is not "another" unhealthy member, which the owner would have to bring back first."""
    stale = k3s_node(NAME, system_uuid=OTHER_UUID, is_ready=False)

    (guard,) = k3s_guards(vm(**STOPPED), k3s_cluster(stale, *servers(1)))

    assert "etcd has only 2 of" in guard.sentence
    assert k3s_guards(vm(**STOPPED), k3s_cluster(stale, *servers(2))) == ()
