"""A VM that joined again under another name has left a second Node, which must not stand in for the live one."""

from types import SimpleNamespace

import pytest

from homelab.health_checker.vms.vm_lookup import wrong_name_problem
from homelab.k3s_manager.cluster.server_addresses import ServerAddresses
from homelab.model import K3sFacts
from homelab.planning.guards.k3s import cluster_loss_guards
from unit.builders import config, k3s_node, node_config, vm

LIVE = k3s_node("k3s-vm-pve1", is_etcd=False, is_etcd_voter=False)
LEFTOVER = LIVE._replace(name="former-name", is_ready=False, addresses=("192.0.2.7",))


@pytest.fixture(params=[(LEFTOVER, LIVE), (LIVE, LEFTOVER)], ids=["leftover-first", "leftover-last"])
def cluster(request):
    return K3sFacts(is_wanted=True, nodes=request.param)


def test_only_server_cannot_be_deleted(cluster):
    assert [guard.sentence for guard in cluster_loss_guards(vm(), cluster)] == [
        "it is the last Ready server of the k3s cluster"
    ]


def test_vm_is_looked_for_at_its_current_address(cluster):
    addresses = ServerAddresses(config(), SimpleNamespace(known=None))

    assert addresses.last_known(vm(), cluster) == ("192.0.2.99",)


def test_hint_for_a_renamed_vm_has_its_live_name(cluster):
    problem = wrong_name_problem(node_config(), vm({"name": "third-name"}), cluster)

    assert "--name k3s-vm-pve1" in problem.cure
