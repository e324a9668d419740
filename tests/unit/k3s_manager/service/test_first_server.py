"""When the first server can be given another one to join."""

import pytest

from homelab.k3s_manager.service.first_server import awaits_second_voter
from unit.builders import agent_node, k3s_node, servers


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
