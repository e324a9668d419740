"""Settling an interrupted change of k3s on a machine that is not a VM in `.env`."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.interrupted import ChangeFinisher
from homelab.k3s_manager.service.download import ReleaseDownloader
from homelab.k3s_manager.upgrade.unrecorded_step import record_interrupted_step
from homelab.model import Facts, Status, Verdict
from homelab.state import journal
from homelab.state.records.k3s_change import K3sChange, NewRelease, list_unfinished_changes, record_change
from homelab.state.records.upgrade_progress import find_upgrade_without_steps
from support.changes import replace
from unit.builders import node_facts
from unit.k3s_machines import OLD, PATCH, Cluster

EDIT = NewRelease(OLD, PATCH, can_roll_back=True)
ON_AGENT = K3sChange(EDIT, "uuid-of-agent", "agent", "k3s-agent", "first-start", "192.0.2.11")


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def context(cluster, tmp_path):
    return cluster.open_context(tmp_path)


def finish_all(context, *vms):
    k3s = K3sManager(context)
    ChangeFinisher(context, k3s, Facts(vms, k3s.observe())).finish_all()


def test_change_on_a_machine_that_has_left_the_cluster_is_closed_without_a_login(cluster, context):
    record_change(context.journal, ON_AGENT)
    cluster.machines.remove(cluster.agent)

    finish_all(context)

    assert list_unfinished_changes(context.journal) == []
    assert cluster.agent.commands == []


@pytest.mark.parametrize(
    ("verdict", "dropped", "is_closed"),
    [(Verdict.ABSENT, (), True), (Verdict.UNREACHABLE, (), False), (Verdict.ABSENT, (Mock(),), False)],
    ids=["deleted", "host is down", "unusable block"],
)
def test_change_on_a_vm_is_closed_only_if_the_vm_is_certainly_gone(context, verdict, dropped, is_closed):
    change = K3sChange(EDIT, "uuid-of-the-vm", "k3s-vm-pve1", "k3s-agent", "first-start")
    record_change(context.journal, change)

    finish_all(replace(context, config=replace(context.config, dropped=dropped)), node_facts(verdict))

    assert list_unfinished_changes(context.journal) == ([] if is_closed else [change])


# --- upgrades by version 1.8.1, which did not record the node ---------------------------------------------------------


def begin_old_upgrade(cluster, context):
    """Leave an upgrade that has finished the server, and has copied the binary to the agent."""
    releases = {"server": OLD, "agent": OLD}
    context.journal.note(journal.UPGRADING, file="backup.tar", goal=PATCH, releases=releases)
    cluster.server.running = PATCH
    cluster.server.installed = PATCH
    cluster.agent.installed = PATCH


def record_step(context):
    k3s = K3sManager(context)
    upgrade = find_upgrade_without_steps(context.journal)
    return record_interrupted_step(context, k3s, Facts((), k3s.observe()), upgrade)


def test_node_whose_binary_is_newer_than_its_running_k3s_is_recorded_as_the_step(cluster, context):
    begin_old_upgrade(cluster, context)

    assert record_step(context) == ON_AGENT
    assert list_unfinished_changes(context.journal) == [ON_AGENT]
    assert find_upgrade_without_steps(context.journal) is None


def test_step_that_is_being_rolled_back_keeps_its_record(cluster, context):
    begin_old_upgrade(cluster, context)
    rollback = ON_AGENT._replace(is_rolling_back=True)
    record_change(context.journal, rollback)

    assert record_step(context) is None
    assert list_unfinished_changes(context.journal) == [rollback]


def test_release_that_is_newer_than_the_goal_is_not_taken_for_a_step(cluster, context):
    begin_old_upgrade(cluster, context)
    cluster.agent.installed = "v1.34.3+k3s1"

    assert record_step(context) is None
    assert list_unfinished_changes(context.journal) == []


def test_search_is_repeated_if_a_node_cannot_be_reached(cluster, context):
    begin_old_upgrade(cluster, context)
    cluster.agent.is_reachable = False

    assert record_step(context) is None
    assert find_upgrade_without_steps(context.journal) is not None


def test_search_that_fails_is_reported_and_repeated(cluster, context, monkeypatch):
    begin_old_upgrade(cluster, context)
    cluster.agent.running = PATCH
    cluster.agent.is_ready = False
    offline = Unreachable("cannot list the k3s releases", "no route to host")
    monkeypatch.setattr(ReleaseDownloader, "newest", Mock(side_effect=offline))

    finish_all(context)

    (outcome,) = context.result.outcomes
    assert (outcome.status, outcome.what) == (Status.FAILED, "cannot list the k3s releases")
    assert find_upgrade_without_steps(context.journal) is not None
