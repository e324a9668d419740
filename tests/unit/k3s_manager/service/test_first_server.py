"""When the first server can be given another one to join."""

from unittest.mock import Mock

import pytest

from homelab.k3s_manager.service.first_server import awaits_second_voter, point_to_other_server, protect
from homelab.k3s_manager.service.install import CONFIG
from homelab.state.records import first_server as record
from support.fake_shell import FileShell, done
from unit.builders import NODE, agent_node, k3s_node, servers
from unit.contexts import context


@pytest.mark.parametrize(
    ("others", "must_wait"),
    [
        pytest.param([agent_node("worker", is_ready=False)], False, id="only-server"),
        pytest.param(servers(1, is_ready=False), True, id="second-is-starting"),
        pytest.param(servers(1, is_etcd_voter=False), True, id="second-is-a-learner"),
        pytest.param(servers(2, is_ready=False), False, id="third-is-down"),
    ],
)
def test_first_server_waits_only_for_a_member_that_may_still_become_a_ready_voter(others, must_wait):
    assert awaits_second_voter([k3s_node("first"), *others]) is must_wait


def test_first_server_gets_no_address_without_the_token_that_it_would_need():
    shell = FileShell(lambda line, _: done() if "systemctl" in line else None)
    shell.files.provide(CONFIG, b"cluster-init: true\n")

    point_to_other_server(shell, "first", [k3s_node("first"), *servers(2)])

    assert shell.files.read(CONFIG) == b"cluster-init: true\n"


@pytest.mark.parametrize(("settings", "stays_due"), [({}, True), ({"server": "https://192.0.2.1:6443"}, False)])
def test_check_stays_due_while_a_server_that_needs_an_address_cannot_be_logged_in_to(settings, stays_due):
    run = context(None)
    record.record_check_due(run.journal)
    cluster = Mock(nodes=lambda: [k3s_node(NODE.vm_name, settings=settings), *servers(2)])

    protect(run, cluster, Mock(), ready=[])

    assert record.is_check_due(run.journal) is stays_due
