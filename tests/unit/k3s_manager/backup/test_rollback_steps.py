"""What a rollback does on its machines, and what it reports if they do not come back."""

import hashlib
import io
from unittest.mock import Mock

import pytest
import yaml

from homelab.errors import NodeFailed
from homelab.k3s_manager.backup.manifest import SavedNode, SavedVm
from homelab.k3s_manager.backup.rollback import ClusterRollback
from homelab.k3s_manager.backup.rollback_point import RollbackPoint
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE
from homelab.model.downtime import Downtime
from homelab.model.settings import Secret
from homelab.state import vm_notes
from support.fake_shell import done
from unit.builders import vm
from unit.k3s_manager.backup.fake_nodes import AGENT_TOKEN, RELEASE, SNAPSHOT, TOKEN, FakeCluster, context_with_state

POINT = RollbackPoint(
    None, 0, RELEASE, True, Secret(TOKEN), hashlib.sha256(SNAPSHOT).hexdigest(), lambda: io.BytesIO(SNAPSHOT)
)


@pytest.fixture
def cluster(monkeypatch):
    return FakeCluster(monkeypatch)


@pytest.fixture
def context(tmp_path):
    return context_with_state(tmp_path)


def plan_rollback(context, *machines, point=POINT):
    sessions = [machine.session() for machine in machines]
    return ClusterRollback(context, point, sessions, sessions[0], Mock(), 0)


@pytest.mark.parametrize(("configured", "expected"), [("outdated-word", TOKEN), ("server-word", "server-word")])
def test_token_in_the_configuration_is_replaced_only_if_its_password_differs(cluster, context, configured, expected):
    server = cluster.add_server("s1")
    server.write(CONFIG_FILE, f"token: {configured}\ndisable: traefik\n")

    plan_rollback(context, server).load_backup()

    assert yaml.safe_load(server.read(CONFIG_FILE)) == {"token": expected, "disable": "traefik"}


@pytest.mark.parametrize(("installed", "is_prepared"), [(RELEASE, True), ("v1.99.0+k3s1", False)])
def test_interrupted_rollback_is_prepared_only_while_every_node_has_its_release(
    cluster, context, installed, is_prepared
):
    rollback = plan_rollback(context, cluster.add_server("s1"), cluster.add_agent("a1", version=installed))

    assert rollback.is_prepared() is is_prepared


def test_every_agent_is_tried_and_each_failure_is_reported(cluster, context):
    agents = [cluster.add_agent(name) for name in ("a1", "a2", "a3")]
    cluster.nodes = {agent.node.name: agent.node for agent in agents}
    for agent in agents[:2]:
        agent.answers["systemctl enable"] = done(stderr=f"masked on {agent.node.name}", exit_code=1)

    with pytest.raises(NodeFailed, match="masked on a1"):
        plan_rollback(context, cluster.add_server("s1"), *agents).start_cluster()

    assert ["masked on a2" in warning for warning in context.report.warnings] == [True]
    assert agents[2].units == {"k3s-agent": "active"}


def test_unknown_agent_gets_the_permanent_agent_token_if_k3s_is_too_old_for_a_temporary_one(cluster, context):
    release = "v1.27.16+k3s1"
    server = cluster.add_server("s1", version=release)
    agent = cluster.add_agent("a1", version=release)

    plan_rollback(context, server, agent, point=POINT._replace(release=release)).start_cluster()

    assert [yaml.safe_load(written)["token"] for written in agent.inputs if written] == [AGENT_TOKEN]
    assert not server.has_run("token create")


def test_ready_server_that_stays_an_etcd_learner_fails_the_rollback(cluster, context):
    cluster.learners.add("s2")

    with pytest.raises(NodeFailed) as failed:
        plan_rollback(context, cluster.add_server("s1"), cluster.add_server("s2")).start_cluster()

    assert failed.value.what == "s2 did not become Ready"
    assert failed.value.why.endswith("the node is not a voting etcd member")


@pytest.mark.parametrize("owns_cordon", [True, False])
def test_node_that_was_stopped_during_the_backup_is_uncordoned_unless_the_user_cordoned_it(
    cluster, context, owns_cordon
):
    record = vm_notes.read(vm().config)._replace(downtime=Downtime(1, stays_off=True, owns_cordon=owns_cordon))
    member = SavedNode("s1", True, (), "", SavedVm(1, "pve1", 107, vm_notes.as_if_saved(vm(), record).config.values))
    server = cluster.add_server("s1")

    plan_rollback(context, server, point=POINT._replace(members=(member,))).start_cluster()

    assert (server.has_run("annotate node s1"), server.has_run("uncordon s1")) == (True, owns_cordon)
