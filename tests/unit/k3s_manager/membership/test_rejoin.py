"""Joining a VM that has been a node before."""

import json
from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from homelab.errors import NodeFailed, Problem, Unreachable
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.cluster.parsers import EtcdMember
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.flags.shared_config import ServerBlocker
from homelab.k3s_manager.membership import join, join_checks, rejoin
from homelab.k3s_manager.service import deleted_node, install
from homelab.k3s_manager.service.install import LocalK3s
from homelab.k3s_manager.service.readiness import NotReady
from homelab.model import Action, NodePlan, Verdict
from homelab.model.settings import Role, Secret
from homelab.planning.servers.restored_servers import rollback_hint
from homelab.state.journal import Journal
from homelab.state.records import k3s_stops
from support.clock import SteppingClock
from support.fake_shell import FakeShell, FileShell, done
from unit.builders import NODE, agent_node, k3s_cluster, k3s_node, node_facts, vm

PEM = "-----BEGIN CERTIFICATE-----\nb3Vycw==\n-----END CERTIFICATE-----\n"
OUR_CA = ca.fingerprints(PEM)
OTHER_CA = frozenset({"other"})
PLAN = NodePlan(node_facts(Verdict.JOINING, vm()), Action.KEEP, "")


@pytest.fixture
def servers():
    """A cluster without Nodes, in whose etcd the VM is one of two members."""
    members = [EtcdMember(f"{NODE.vm_name}-0a1b2c3d"), EtcdMember("other-0a1b2c3d")]
    servers = Mock(ask=lambda question: members if question is K3sServer.etcd_members else PEM)
    servers.nodes.return_value = ()
    return servers


@pytest.fixture
def roles():
    return Mock()


@pytest.fixture
def joiner(monkeypatch, tmp_path, servers, roles):
    monkeypatch.setattr(join, "create_downloader", Mock())
    clock = SteppingClock()
    context = Mock(clock=clock, journal=Journal(tmp_path / "journal", clock))
    context.config.request.is_unattended = False
    context.config.guest.start_timeout_s = 180
    context.result.started_k3s = set()
    joiner = join.Joiner(context, servers, Mock(check_role=lambda *_: (), complete=lambda *_: ()), roles, Mock())
    joiner.changes = MagicMock()
    joiner.join_configs = MagicMock()
    joiner.join_configs.credentials().authorities = OUR_CA
    joiner.join_configs.credentials().inherited = Mock(has_vpn=False, pending_restart=None)
    return joiner


@pytest.mark.parametrize(
    ("authorities", "node_count", "was_stopped_by_homelab", "refusal"),
    [
        pytest.param(OTHER_CA, 1, False, "", id="alone"),
        pytest.param(OTHER_CA, 2, False, "belongs to another cluster", id="with other nodes"),
        pytest.param(OTHER_CA, None, False, "may belong to another cluster", id="no answer"),
        pytest.param(OTHER_CA, None, True, "", id="stopped by a killed run"),
        pytest.param(OUR_CA, None, False, "", id="no answer, but our CA"),
    ],
)
def test_server_with_another_ca_is_stopped_to_rejoin_only_if_it_is_known_to_be_alone(
    monkeypatch, joiner, servers, authorities, node_count, was_stopped_by_homelab, refusal
):
    local = LocalK3s("k3s", "active" if node_count else "inactive", authorities)
    nodes = Mock(return_value=[Mock()] * node_count) if node_count else Mock(side_effect=NodeFailed("no answer"))
    member = k3s_node(NODE.vm_name, is_ready=False)
    servers.nodes.return_value = (member,)
    stop_server = Mock()
    monkeypatch.setattr(join, "inspect_k3s", lambda *_: local)
    monkeypatch.setattr(rejoin, "lacks_cluster_data", lambda *_: True)
    monkeypatch.setattr(K3sServer, "on", lambda _: Mock(nodes=nodes))
    monkeypatch.setattr(k3s_stops, "is_open", lambda *_: was_stopped_by_homelab)
    monkeypatch.setattr(rejoin, "stop_server", stop_server)

    with pytest.raises(NodeFailed, match=refusal) if refusal else nullcontext():
        joiner.keep_member(PLAN, vm(), k3s_cluster(member))

    assert stop_server.called == joiner.changes.remove.called == (not refusal)


@pytest.mark.parametrize(
    ("role", "unit", "has_node", "keeps_certificate"),
    [(Role.AGENT, "k3s-agent", True, True), (Role.AGENT, "k3s-agent", False, False), (Role.SERVER, "k3s", True, False)],
)
def test_only_an_agent_that_has_just_registered_keeps_its_certificate(
    monkeypatch, joiner, servers, roles, role, unit, has_node, keeps_certificate
):
    roles.begin.return_value = role
    joiner.join_configs.config_for.return_value = nullcontext(Mock(role=role))
    servers.node.return_value = Mock() if has_node else None
    monkeypatch.setattr(deleted_node, "read_unit_states", lambda *_: {unit: "inactive"})
    monkeypatch.setattr(join, "inspect_k3s", lambda *_: LocalK3s(unit, "active", OUR_CA))
    monkeypatch.setattr(join_checks, "check_vm", Mock())
    for step in ("remove_leftovers", "wait_until_ready"):
        monkeypatch.setattr(join, step, Mock())
    for step in ("correct_args", "catch_up", "renew_token", "remove_initial_taints"):
        monkeypatch.setattr(install, step, Mock())
    shell = FakeShell(lambda *_: done())

    joiner.join(PLAN, vm(), shell)

    assert any(deleted_node.KUBELET_CERTIFICATE in line for line in shell.commands) != keeps_certificate


@pytest.mark.parametrize(
    ("member_count", "stored_uid", "uid", "is_refused"),
    [
        pytest.param(1, "original", "empty", True, id="a lone server has started an empty cluster"),
        pytest.param(1, "original", "", True, id="the lone server's cluster is unknown"),
        pytest.param(1, "original", "original", False, id="after --cluster-reset"),
        pytest.param(2, "empty", "original", False, id="a stray server returns"),
        pytest.param(1, None, "original", False, id="no database"),
    ],
)
def test_server_gives_up_its_database_for_a_lone_server_only_if_that_has_the_same_cluster(
    member_count, stored_uid, uid, is_refused
):
    member = Mock(has_file=lambda _: stored_uid is not None, contains_any=lambda wanted: wanted in stored_uid)
    members = [EtcdMember(f"server{number}-0a1b2c3d") for number in range(member_count)]

    with pytest.raises(rejoin.SplitCluster, match="server0 is the only server") if is_refused else nullcontext():
        rejoin.check_not_joining_empty_cluster(member, "vm", members, uid)


MUTE = Unreachable("no server answers")
WAL = f"{DEFAULT_DATA_DIR}/server/db/etcd/member/wal/0.wal"
OLD_CONFIG = b"token: old\n"


def former_member(unit="k3s", state="inactive", *, log="", peers=()):
    """A VM that has joined our cluster before. `peers` are the members that its own etcd lists."""
    answers = {
        "LoadState": done(f"Id={unit}.service\nLoadState=loaded\nActiveState={state}\n"),
        "systemctl": done(),
        "journalctl": done(log),
        "/db/info": done(json.dumps({"members": [{"ID": 1, "name": f"{peer}-0a1b2c3d"} for peer in peers]})),
    }
    shell = FileShell(lambda line, _: next((answer for part, answer in answers.items() if part in line), None))
    shell.files.provide(install.CONFIG, OLD_CONFIG)
    shell.files.provide(f"{DEFAULT_DATA_DIR}/agent/server-ca.crt", PEM.encode())
    shell.files.provide(f"{DEFAULT_DATA_DIR}/{install.ETCD_NAME_FILE}", f"{NODE.vm_name}-0a1b2c3d".encode())
    shell.files.provide(WAL, b"log")
    return shell


def was_started(shell):
    return any("systemctl restart" in line for line in shell.commands)


def test_stopped_server_is_started_and_not_removed_while_etcd_does_not_answer(joiner, servers):
    member = k3s_node(NODE.vm_name, is_ready=False)
    shell = joiner.data_disks.ensure_mounted.return_value = former_member()
    servers.nodes.return_value = (member,)
    servers.ask = Mock(side_effect=MUTE)
    servers.node = lambda _: member._replace(is_ready=was_started(shell))

    (outcome,) = joiner.keep_member(PLAN, vm(), k3s_cluster(member))

    assert (outcome.what, outcome.brief) == ("k3s-vm-pve1 is Ready again", "started k3s; Ready again")
    joiner.changes.remove.assert_not_called()


@pytest.mark.parametrize(("tags", "is_refused"), [("terraform", True), ("homelab", False)])
def test_agent_without_a_unit_gets_k3s_again_only_on_an_os_from_homelab(monkeypatch, joiner, servers, tags, is_refused):
    member = k3s_node(NODE.vm_name, is_ready=False, is_server=False, is_etcd=False)
    servers.nodes.return_value = (member,)
    monkeypatch.setattr(join, "inspect_k3s", lambda *_: LocalK3s("", "", OUR_CA))

    with pytest.raises(NodeFailed, match="cannot tell whether k3s is running") if is_refused else nullcontext():
        joiner.keep_member(PLAN, vm({"tags": tags}), k3s_cluster(member))

    assert joiner.changes.remove.called != is_refused


def test_server_with_stale_etcd_data_is_not_started(joiner, servers):
    member = k3s_node(NODE.vm_name, is_ready=False)
    shell = joiner.data_disks.ensure_mounted.return_value = former_member()
    servers.nodes.return_value = (member,)
    plan = PLAN._replace(facts=PLAN.facts._replace(has_stale_etcd_data=True))

    with pytest.raises(NodeFailed, match="is not started: its etcd data may differ from the cluster's"):
        joiner.keep_member(plan, vm(), k3s_cluster(member))

    assert not was_started(shell)


def test_rejected_token_is_reported_and_kept_if_the_cluster_stops_answering(joiner, servers):
    member = agent_node(NODE.vm_name, is_ready=False)
    shell = joiner.data_disks.ensure_mounted.return_value = former_member("k3s-agent", "active", log="not authorized")
    servers.nodes.side_effect = [(member,), MUTE]
    servers.node.return_value = member

    with pytest.raises(NotReady, match="the server rejected the token"):
        joiner.keep_member(PLAN, vm(), k3s_cluster(member))

    assert shell.files.read(install.CONFIG) == OLD_CONFIG


def test_damaged_server_without_a_working_cluster_is_advised_to_roll_back_instead_of_rejoining(joiner, servers, roles):
    joiner.data_disks.find_session.return_value = former_member(log="walpb: crc mismatch")
    servers.nodes.side_effect = MUTE
    roles.list_plans.return_value = [PLAN]

    with pytest.raises(NodeFailed, match="k3s cannot start") as failure:
        joiner.keep_member(PLAN, vm(), k3s_cluster())

    assert failure.value.cure.endswith(rollback_hint())


def test_etcd_data_stays_if_there_is_no_cluster_to_join(joiner, servers):
    servers.config.is_join_wanted = False
    shell = former_member()

    joiner.retire_member(PLAN, vm(), shell)

    assert shell.commands == []
    joiner.data_disks.accept_restored.assert_not_called()


@pytest.mark.parametrize(
    ("peers", "error", "why"),
    [
        (["a", "b"], rejoin.SplitCluster, "a, b run a cluster apart from the one at K3S_EXISTING_NODE_IP"),
        (["a"], NodeFailed, "cannot stop k3s on a: it is still running"),
    ],
    ids=["has-a-quorum", "does-not-stop"],
)
def test_database_of_a_server_that_still_uses_it_is_not_set_aside(peers, error, why):
    shell = former_member(state="active", peers=peers)

    with pytest.raises(error, match=why):
        rejoin.set_member_aside(shell, "a", DEFAULT_DATA_DIR, "https://192.0.2.1:6443", Secret("new"), "now")

    assert shell.files.exists(WAL)
    assert shell.files.read(install.CONFIG) == OLD_CONFIG


@pytest.mark.parametrize(("role", "suggests_agent_role"), [(Role.AUTO, False), (Role.SERVER, True)])
def test_vm_that_can_never_be_a_server_joins_as_an_agent_and_says_why(
    monkeypatch, joiner, servers, roles, role, suggests_agent_role
):
    problem = Problem("cannot copy the settings", "the datastore is local", "Set up servers manually.")
    joiner.join_configs.credentials().inherited.obstacle = ServerBlocker(problem, is_fixable=False)
    roles.begin.return_value = Role.SERVER
    servers.node.return_value = agent_node(NODE.vm_name)
    monkeypatch.setattr(join_checks, "check_vm", Mock())
    monkeypatch.setattr(install, "install_k3s", Mock())
    plan = PLAN._replace(facts=PLAN.facts._replace(config=NODE._replace(role=role)))

    joined, note = joiner.join(plan, vm(), FakeShell(lambda *_: done()))

    assert (joined.what, note.why) == ("k3s-vm-pve1 joined cluster as agent", problem.why)
    assert ("K3S_ROLE_1=agent" in note.cure) is suggests_agent_role


@pytest.mark.parametrize(
    ("was_interrupted", "has_data_disk", "joins"), [(False, False, False), (True, False, True), (False, True, True)]
)
def test_join_installs_no_agent_beside_k3s_data_without_a_unit_unless_homelab_may_have_removed_that(
    mocker, joiner, servers, roles, was_interrupted, has_data_disk, joins
):
    roles.begin.return_value = Role.AGENT
    servers.node.return_value = agent_node(NODE.vm_name)
    mocker.patch.object(join, "inspect_k3s", return_value=LocalK3s("", "", OUR_CA))
    mocker.patch.object(join, "forget_node")
    mocker.patch.object(join_checks, "check_vm")
    install_k3s = mocker.patch.object(install, "install_k3s")
    mocker.patch.object(k3s_stops, "is_open", return_value=was_interrupted)
    mocker.patch.object(join, "uses_data_disk", return_value=has_data_disk)

    with nullcontext() if joins else pytest.raises(NodeFailed, match="cannot tell whether k3s is running"):
        joiner.join(PLAN, vm({"tags": "terraform"}), FakeShell(lambda *_: done()))

    assert install_k3s.called == joins
