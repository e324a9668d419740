"""What the last steps of a pass record and change if the VM or the cluster is not as expected."""

from unittest.mock import Mock

import pytest

from homelab.errors import Interrupted, TimedOut
from homelab.k3s_manager import K3sManager, airgap_images, start_results
from homelab.k3s_manager.finalize import Finalizer
from homelab.model import TAG_UNFINISHED, Action, KnownCluster, KnownServer, Status, Verdict
from homelab.state import journal
from homelab.state.records import pod_probes
from homelab.state.trust_store import ClusterStore
from support.fake_shell import done
from unit.builders import UUID, node_facts, node_plan, vm
from unit.k3s_machines import Cluster

VM = vm()
PLAN = node_plan(Action.START, node_facts(Verdict.STOPPED, VM))


@pytest.fixture
def cluster():
    """A cluster whose agent is the VM."""
    cluster = Cluster()
    cluster.agent.name = VM.config.name
    cluster.agent.uuid = UUID
    return cluster


@pytest.mark.parametrize(
    ("is_ready", "settings", "was_futile"),
    [(False, {}, True), (True, {}, False), (False, {"existing_servers": ()}, False)],
    ids=["not Ready", "Ready after all", "no cluster"],
)
def test_start_counts_towards_a_rebuild_only_if_the_node_is_not_ready(
    cluster, tmp_path, is_ready, settings, was_futile
):
    cluster.agent.is_ready = is_ready
    context = cluster.open_context(tmp_path, **settings)
    journal.record_unattended_start(context.journal, VM.config.name, UUID)

    start_results.record_failure(context, K3sManager(context), PLAN, VM, TimedOut("it is not Ready"))

    (start,) = journal.read_unattended_starts(context.journal, VM.config.name, VM.config)
    assert start.was_futile is was_futile


def test_interrupted_run_does_not_mark_the_vm_as_finished(cluster, tmp_path):
    context = cluster.open_context(tmp_path, existing_servers=())
    k3s = K3sManager(context)
    context.interruption.request(Interrupted("interrupted"))

    outcomes = Finalizer(context, k3s).finish(PLAN, vm({"tags": TAG_UNFINISHED}), k3s.observe())

    assert outcomes == ()
    assert context.pve.method_calls == []


def test_saved_cluster_is_kept_if_no_server_has_responded(cluster, tmp_path):
    saved = KnownCluster(("0" * 64,), (KnownServer("server", "uuid-of-server", ("192.0.2.10",)),), "uid")
    ClusterStore(tmp_path).keep(saved)

    K3sManager(cluster.open_context(tmp_path)).remember_cluster()

    assert ClusterStore(tmp_path).load() == saved


def supply_images(cluster, tmp_path):
    context = cluster.open_context(tmp_path, is_airgapped=True)
    pod_probes.record_failure(context.journal, UUID, "boot")
    k3s = K3sManager(context)
    k3s.observe()
    k3s.data_disks.ensure_mounted = Mock(return_value=cluster.agent)
    return airgap_images.supply_after_failed_probe(context, k3s, PLAN, VM)


def test_images_are_not_copied_again_after_a_failed_probe(cluster, tmp_path):
    cluster.agent.answers = {"uname -m": done("x86_64\n"), "ls -d": done()}

    assert supply_images(cluster, tmp_path) == ()
    assert "k3s-airgap-images-amd64" in cluster.agent.commands[-1]


def test_vm_that_cannot_be_checked_for_images_fails_without_ending_the_run(cluster, tmp_path):
    cluster.agent.is_reachable = False

    (outcome,) = supply_images(cluster, tmp_path)

    assert (outcome.node, outcome.status, outcome.why) == ("pve1", Status.FAILED, "no route to host")
