"""What can be said about a VM whose host is dead, while the other hosts are out of reach too."""

from unittest.mock import Mock

import pytest

from homelab.context.vm_inventory import VmInventory
from homelab.errors import Unreachable, split_hints
from homelab.health_checker.hosts.dead_hosts import add_advice, choose_spare_host, list_places, suggest_if_gone
from homelab.health_checker.vms.vms_without_block import list_warnings
from homelab.model import GIB, ClusterStatus, K3sFacts, Plan, ProxmoxHost, Verdict, VmRow, VolumeRow
from homelab.model.proxmox import StorageUsage
from homelab.recovery.surviving_copies import CopyKind, list_copies
from unit.builders import HOST, k3s_cluster, k3s_node, node_facts, vm
from unit.contexts import context


def hosts(**is_online):
    members = tuple(ProxmoxHost(name, "", is_online=value, is_local=False) for name, value in is_online.items())
    return ClusterStatus(members, is_quorate=True)


@pytest.mark.parametrize("has_spare", [True, False])
def test_block_of_a_dead_host_is_offered_a_new_place_only_on_a_host_that_is_online(has_spare):
    pve = Mock(links={}, abandoned=frozenset(), **{"host.return_value": HOST})
    run = context(pve, cluster=hosts(pve1=False, pve2=has_spare), silent=frozenset({"pve1"}))

    cure = add_advice(run, node_facts(Verdict.UNREACHABLE), K3sFacts(is_wanted=False), VmInventory(())).cure

    assert "set NODE_ENABLED_1=0" in cure
    assert ("--place pve1=pve2" in cure) is has_spare
    assert list_places(run, VmInventory(())) == ({"pve1": "--place pve1=pve2"} if has_spare else {})


@pytest.mark.parametrize(("jobs", "copies"), [(("107-0",), [(CopyKind.REPLICA, "pve2", None)]), ((), [])])
def test_volume_on_a_host_without_a_connection_is_a_replica_of_unknown_age_if_the_vm_has_a_job(jobs, copies):
    pve = Mock(links={}, abandoned=(), **{"replication_jobs.return_value": jobs, "storages.return_value": []})
    pve.storage_content.return_value = [VolumeRow("local-zfs:vm-107-disk-0", "images", 50 * GIB, 107)]
    storages = [StorageUsage("pve2", "local-zfs", "zfspool", False, 0, 0)]

    found = list_copies(context(pve), vm(), ["pve2"], storages).found

    assert [(copy.kind, copy.host, copy.saved_at) for copy in found] == copies


def test_member_without_a_block_on_a_dead_host_is_offered_the_removal_that_works_there():
    row = VmRow(108, "pve2", "k3s-vm-pve2", tags=frozenset({"homelab"}))
    pve = Mock(links={}, listed_vms=[row], **{"offline_vm_config.return_value": vm(node="pve2").config})
    run = context(pve, cluster=hosts(pve1=True, pve2=False))

    (warning,) = list_warnings(run, Plan((), k3s_cluster(k3s_node("k3s-vm-pve2"))))

    assert warning.cure.endswith(" delete-vm k3s-vm-pve2 --host-is-gone")
    assert "init --adopt" not in warning.cure


@pytest.mark.parametrize(("is_quorate", "commands"), [(True, ["remove"]), (False, ["pvecm expected 1", "remove"])])
def test_dead_host_can_be_removed_only_after_proxmox_has_its_quorum_again(is_quorate, commands):
    run = context(Mock(spec=[]), cluster=hosts(pve1=False, pve2=True)._replace(is_quorate=is_quorate))

    hints = split_hints(suggest_if_gone(run, ["pve1"], "run", "remove"))

    assert [line for hint in hints for line in hint.commands] == commands
    assert ("pvecm delnode" in hints[-1].text) is not is_quorate


@pytest.mark.parametrize(
    ("status", "spare"),
    [
        pytest.param(HOST._replace(memory_free_bytes=4 * GIB), "pve2", id="it has room"),
        pytest.param(HOST._replace(memory_free_bytes=3 * GIB), "pve1", id="it is full"),
        pytest.param(Unreachable("pve2", "no route"), "pve2", id="its memory is unknown"),
    ],
)
def test_host_without_a_vm_is_the_spare_one_unless_it_is_full(status, spare):
    pve = Mock(spec=["host"], **{"host.side_effect": [HOST, status]})

    assert choose_spare_host(context(pve, cluster=hosts(pve1=True, pve2=True))).name == spare
