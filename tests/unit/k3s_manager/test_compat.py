"""The deprecated methods of K3sManager keep the guards that scripts rely on."""

from unittest.mock import Mock

import pytest

from homelab.errors import HomelabError, StillMember, Unreachable
from homelab.k3s_manager import compat
from homelab.k3s_manager.compat import K3sManager
from unit.builders import UUID, k3s_cluster, k3s_node, servers
from unit.contexts import context

pytestmark = pytest.mark.filterwarnings("ignore:K3sManager.* is deprecated:DeprecationWarning")


@pytest.fixture
def k3s():
    return K3sManager(context(Mock()))


def test_no_server_is_asked_unless_one_is_configured(k3s):
    with pytest.raises(HomelabError, match="K3S_EXISTING_NODE_IP is not set"):
        k3s.first_answering()


@pytest.mark.parametrize("error", [Unreachable("SSH", "no route"), ValueError()])
def test_node_does_not_count_as_silent_if_the_cluster_cannot_be_asked(k3s, error):
    k3s.servers = Mock(**{"is_silent.side_effect": error})

    assert k3s.is_silent("k3s-vm-pve1") is False


def test_server_is_not_paused_if_etcd_would_lose_its_quorum(k3s):
    k3s.observe = lambda: k3s_cluster(k3s_node("k3s-vm-pve1"), *servers(2, is_ready=False))

    with pytest.raises(StillMember):
        k3s.pausing(UUID, is_running=True)


def test_cloud_init_is_not_awaited_while_it_waits_for_k3s(k3s, monkeypatch):
    monkeypatch.setattr(compat, "read_unit_states", lambda *_: {"k3s": "activating"})
    shell = Mock([])  # any command fails the test

    assert k3s.wait_for_cloud_init(Mock(), shell) == ()
