"""What keeps a restore from starting, and what its plan says."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.errors import Refused
from homelab.k3s_manager.backup.manifest import VolumeRecord
from homelab.model import BridgeState, KnownCluster, Verdict
from homelab.model.settings import Role
from homelab.operations.restore import copies
from homelab.operations.restore.checks import describe_address_fix, find_blockers
from homelab.operations.restore.messages import describe_plan
from unit.builders import CONFIG, NODE, PAUSED, STOPPED, config, node_config, node_facts, stopped, vm
from unit.contexts import context
from unit.operations.restore.inventories import ADDRESS, FIRST, backup, inventory, member
from unit.operations.worlds import with_notes

LOST = node_facts(Verdict.ABSENT)


@pytest.mark.parametrize(
    ("server", "saved_servers", "is_refused"),
    [("192.0.2.7", "", True), (ADDRESS, "", False), ("k3s.example", "other, k3s.example", False)],
)
def test_new_machine_refuses_a_backup_without_the_configured_server(server, saved_servers, is_refused):
    settings = replace(CONFIG, k3s=CONFIG.k3s._replace(existing_servers=(server,)))
    saved = backup()._replace(env={"K3S_EXISTING_NODE_IP": saved_servers})

    problems = find_blockers(inventory(saved=saved), settings)

    why = f"K3S_EXISTING_NODE_IP is {server}, but the backup has no server at that address"
    assert [problem.why for problem in problems] == [why] * is_refused


def test_vm_is_not_created_beside_a_renamed_one_with_its_uuid():
    renamed = vm({"name": "old-k3s"}, **STOPPED)

    (problem,) = find_blockers(inventory(strays={FIRST: renamed}), CONFIG)

    assert problem.what == f"cannot create VM {FIRST}"
    assert f"qm set 107 --name {FIRST}" in problem.cure


@pytest.mark.parametrize(
    ("values", "status", "why", "command"),
    [
        ({}, PAUSED, "it is paused", "qm stop 107"),
        ({}, {**STOPPED, "is_ha_managed": True}, "it is managed by Proxmox HA", "ha-manager remove vm:107"),
        ({"tags": "homelab;homelab-keep;media"}, STOPPED, "the tag homelab-keep", "qm set 107 --tags 'homelab;media'"),
    ],
)
def test_vm_that_must_not_be_started_blocks_the_restore(values, status, why, command):
    second = node_facts(Verdict.STOPPED, vm(values, node="pve2", **status), number=2)

    (problem,) = find_blockers(inventory(LOST, second), config(NODE, second.config))

    assert problem.why.startswith(why)
    assert command in problem.cure
    assert "NODE_ENABLED_2=0" in problem.cure


def test_only_server_that_is_now_configured_as_an_agent_is_named_with_the_keys_to_change():
    agent = node_config(role=Role.AGENT)

    (problem,) = find_blockers(inventory(LOST._replace(config=agent)), config(agent))

    assert problem.cure.startswith("Set NODE_ENABLED_1=1 and K3S_ROLE_1=server in .env.")


@pytest.mark.parametrize(("facts", "is_refused"), [(stopped(), False), (LOST, True)], ids=["existing", "missing"])
def test_only_an_existing_dhcp_vm_may_stand_in_for_an_outside_server(facts, is_refused):
    problems = find_blockers(inventory(facts, saved=backup(member(vm=None))), CONFIG)

    assert [problem.what for problem in problems] == [f"{FIRST} needs its old address"] * is_refused


def test_old_static_address_is_suggested_with_its_prefix_and_gateway():
    ip_config = f"ip={ADDRESS}/25,gw=192.0.2.1"

    assert f"CLOUD_IP_CONFIG_1={ip_config}" in describe_address_fix(NODE, member(1, {"ipconfig0": ip_config}), None)


def test_vm_for_an_outside_server_gets_the_gateway_of_the_bridge_in_its_network():
    bridges = (
        BridgeState("vmbr0", True, cidr="198.51.100.2/24", gateway="198.51.100.1"),
        BridgeState("vmbr1", True, cidr="192.0.2.2/24"),
        BridgeState("vmbr2", True, cidr="192.0.2.3/25", gateway="192.0.2.1"),
    )

    (problem,) = find_blockers(inventory(saved=backup(member(name="nuc", vm=None)), bridges=bridges), CONFIG)

    assert f"CLOUD_IP_CONFIG_2=ip={ADDRESS}/25,gw=192.0.2.1" in problem.cure


def test_plan_warns_about_the_volumes_of_a_node_that_is_removed():
    volume = VolumeRecord("pvc-1", "media/films", "hostPath", "k3s-vm-pve2", "/data/pvc-1", "2Gi")
    saved = backup(member(), member(2, is_server=False), volumes=(volume,))

    (line,) = (line for line in describe_plan(inventory(saved=saved)) if "k3s-vm-pve2" in line)

    assert "will be removed from the cluster. Pods that use media/films will wait for a node with that name" in line


@pytest.mark.parametrize("links", [{"pve1": None}, {}], ids=["connected", "not connected"])
def test_plan_says_that_a_vm_backup_may_exist_if_the_storages_cannot_be_listed(capsys, links):
    pve = Mock(listed_vms=[], links=links, abandoned=())
    pve.storages.side_effect = Refused("cannot list storages", "denied", status=403)

    assert copies.offer(context(pve), inventory()) == []

    said = capsys.readouterr().out
    assert f"Proxmox may have a backup of {FIRST} that is not visible: cannot list storages: denied" in said


@pytest.mark.parametrize(
    ("found", "why"),
    [
        (inventory(saved=backup(member(2))), "its VMs are k3s-vm-pve2, and .env has none of them"),
        (inventory(known=KnownCluster(("f" * 64,))), "but the current cluster has ffff"),
        (
            inventory(node_facts(Verdict.STOPPED, with_notes(vm(**STOPPED), cluster_ca_hash="f" * 12))),
            "but the cluster of VM",
        ),
        (
            inventory(
                node_facts(Verdict.STOPPED, with_notes(vm(**STOPPED), cluster_ca_hash="f" * 12)),
                known=inventory().cluster,
            ),
            "but the cluster of VM",
        ),
    ],
    ids=["names", "remembered-cluster", "cluster-of-a-vm", "cluster-of-a-vm-beside-the-remembered-one"],
)
def test_backup_of_another_setup_is_refused(found, why):
    (problem,) = find_blockers(found, CONFIG)

    assert problem.what == "the backup belongs to a different setup"
    assert why in problem.why
