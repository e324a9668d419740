"""Joining a VM that has been a node before."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.parsers import EtcdMember
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.membership import join, join_checks, rejoin
from homelab.k3s_manager.service import deleted_node, install
from homelab.k3s_manager.service.install import LocalK3s
from homelab.model import Action, NodePlan, Verdict
from homelab.model.settings import Role
from homelab.state.journal import Journal
from homelab.state.records import k3s_stops
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import NODE, k3s_cluster, k3s_node, node_facts, vm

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
