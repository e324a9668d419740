"""The signs of an existing cluster that keep `create-cluster` from creating a second one."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.k3s_manager.membership import bootstrap
from homelab.model import KnownCluster, KnownServer, VmRow
from homelab.state.trust_store import ClusterStore
from unit.builders import NODE, UUID, vm
from unit.contexts import context

ADDRESS = "192.0.2.5"


@pytest.fixture
def find_obstacles(monkeypatch, tmp_path):
    """List the obstacles for one VM that records no cluster. Something answers on port 6443 at its address."""
    monkeypatch.setattr(bootstrap, "find_listening", set)

    def find(*, is_running):
        pve = Mock(
            cluster_vms=lambda: [VmRow(107, "pve1", NODE.vm_name, is_running=is_running)],
            vm_config=lambda *_: vm({"ipconfig0": f"ip={ADDRESS}/24"}).config,
        )
        shells = Mock(server=lambda address, *_, **__: SimpleNamespace(ssh_command=f"ssh {address}"))
        return bootstrap.ClusterCreator(context(pve, shells=shells, state_dir=tmp_path)).obstacles()

    return find


def test_server_that_was_installed_by_hand_can_be_joined_or_uninstalled(find_obstacles):
    (problem,) = find_obstacles(is_running=True)

    assert problem.why == "a k3s server is already running in VM k3s-vm-pve1"
    assert f"K3S_EXISTING_NODE_IP={ADDRESS} " in problem.cure
    assert f"ssh {ADDRESS} sudo k3s-uninstall.sh" in problem.cure


def test_machine_at_the_address_of_a_stopped_vm_is_not_taken_for_it(find_obstacles):
    assert find_obstacles(is_running=False) == ()


def test_saved_cluster_is_named_and_uninstalling_its_server_is_not_suggested(find_obstacles, tmp_path):
    ClusterStore(tmp_path).keep(KnownCluster(("0123456789abcdef",), (KnownServer("first", UUID, ("192.0.2.9",)),)))

    (problem,) = find_obstacles(is_running=True)

    assert "servers: first (192.0.2.9)" in problem.why
    assert "K3S_EXISTING_NODE_IP=192.0.2.9 " in problem.cure
    assert "forget-cluster" in problem.cure
    assert "uninstall" not in problem.cure


def test_damaged_record_is_not_taken_for_the_absence_of_a_cluster(find_obstacles, tmp_path):
    ClusterStore(tmp_path).path.write_text("{")

    (problem,) = find_obstacles(is_running=False)

    assert problem.what == "cannot read which k3s cluster the last run used"
