"""Joining a VM that has been a node before."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.parsers import EtcdMember
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.membership import join, rejoin
from homelab.k3s_manager.service import deleted_node, install
from homelab.k3s_manager.service.install import LocalK3s
from homelab.model.settings import Role
from homelab.state.records import k3s_stops
from support.fake_shell import FakeShell, done

PEM = "-----BEGIN CERTIFICATE-----\nb3Vycw==\n-----END CERTIFICATE-----\n"
OUR_CA = ca.fingerprints(PEM)
OTHER_CA = frozenset({"other"})


@pytest.fixture
def servers():
    return Mock(ask=lambda _: PEM)


@pytest.fixture
def joiner(monkeypatch, servers):
    monkeypatch.setattr(join, "create_downloader", Mock())
    context = Mock()
    context.config.request.is_unattended = False
    return join.Joiner(context, servers, Mock(), Mock(), Mock())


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
    monkeypatch, joiner, authorities, node_count, was_stopped_by_homelab, refusal
):
    local = LocalK3s("k3s", "active" if node_count else "inactive", authorities)
    nodes = Mock(return_value=[Mock()] * node_count) if node_count else Mock(side_effect=NodeFailed("no answer"))
    stop_server = Mock()
    monkeypatch.setattr(join, "inspect_k3s", lambda *_: local)
    monkeypatch.setattr(joiner, "_has_left_etcd", lambda *_: False)
    monkeypatch.setattr(joiner, "_lacks_cluster_data", lambda *_: True)
    monkeypatch.setattr(K3sServer, "on", lambda _: Mock(nodes=nodes))
    monkeypatch.setattr(k3s_stops, "is_open", lambda *_: was_stopped_by_homelab)
    monkeypatch.setattr(rejoin, "stop_server", stop_server)

    with pytest.raises(NodeFailed, match=refusal) if refusal else nullcontext():
        joiner._start_service(Mock(), Mock(), Mock(is_server=True, is_etcd=True), 0)

    assert stop_server.called == (not refusal)


@pytest.mark.parametrize(
    ("role", "unit", "has_node", "keeps_certificate"),
    [(Role.AGENT, "k3s-agent", True, True), (Role.AGENT, "k3s-agent", False, False), (Role.SERVER, "k3s", True, False)],
)
def test_only_an_agent_that_has_just_registered_keeps_its_certificate(
    monkeypatch, joiner, servers, role, unit, has_node, keeps_certificate
):
    servers.node.return_value = Mock() if has_node else None
    monkeypatch.setattr(deleted_node, "read_unit_states", lambda *_: {unit: "inactive"})
    monkeypatch.setattr(install, "correct_args", Mock())
    monkeypatch.setattr(install, "renew_token", Mock())
    shell = FakeShell(lambda *_: done())

    joiner._install(shell, Mock(role=role), LocalK3s(unit, "active", OUR_CA))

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
