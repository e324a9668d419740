"""A host is given up only if nothing shows that it is alive, and only if that can be checked."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed
from homelab.model import ClusterStatus, ProxmoxHost, VmRow
from homelab.state import abandoned_vms
from homelab.vm_manager.removal import lost_vms
from unit.builders import CONFIG, UUID, config, node_config, vm
from unit.contexts import context
from unit.vm_manager.one_vm import writing_context


@pytest.mark.parametrize(
    ("connected", "is_online", "why"),
    [
        (["pve1", "pve3"], False, "pve3 may still be running: it responds"),
        (["pve1"], True, "the Proxmox cluster reports it as online"),
        (["pve1"], False, "cannot check that pve3 is off"),
    ],
)
def test_host_that_may_be_alive_is_not_given_up(monkeypatch, connected, is_online, why):
    monkeypatch.setattr(lost_vms, "connect_extra_hosts", lambda context, _hosts: context)
    pve = Mock(links=dict.fromkeys(connected))
    pve.members.return_value = [ProxmoxHost("pve3", "192.0.2.13", is_online, is_local=False)]
    pve.has_root.return_value = False

    with pytest.raises(NodeFailed, match=why):
        lost_vms.refuse_if_alive(SimpleNamespace(pve=pve, config=CONFIG, silent={"pve3"}), "pve3", [])


def test_giving_up_a_vm_ends_only_the_interrupted_writes_to_it_and_its_host(tmp_path):
    run = writing_context(None, tmp_path)
    for node, vmid in [("pve1", 107), ("pve1", 0), ("pve1", 108), ("pve2", 0)]:
        run.journal.begin("POST /somewhere", node, vmid)

    lost_vms.abandon(run, vm(), may_have_data=True)

    assert [(write.node, write.vmid) for write in run.journal.list_unanswered_writes()] == [("pve1", 108), ("pve2", 0)]
    assert abandoned_vms.find(tmp_path, "pve1", 107, UUID).may_have_data


@pytest.mark.parametrize(("silent", "why"), [(set(), "it responds"), ({"pve3"}, "its address 192.0.2.99 answers")])
def test_offline_host_that_refuses_a_login_or_answers_a_neighbour_is_not_given_up(monkeypatch, silent, why):
    monkeypatch.setattr(lost_vms, "connect_extra_hosts", lambda context, _hosts: context)
    monkeypatch.setattr(lost_vms, "find_answering_macs", lambda address, *_: address == "192.0.2.99")
    pve = Mock(Proxmox, links={"pve1": None})
    pve.members.return_value = [
        ProxmoxHost("pve2", "192.0.2.12", is_online=False, is_local=False),
        ProxmoxHost("pve3", "192.0.2.99", is_online=False, is_local=False),
    ]

    with pytest.raises(NodeFailed, match=why):
        lost_vms.refuse_if_alive(SimpleNamespace(pve=pve, config=CONFIG, silent=silent), "pve3", [])


@pytest.mark.parametrize("is_needed", [True, False])
def test_deleting_the_configurations_of_a_dead_host_is_suggested_only_if_none_is_needed(is_needed):
    advice = lost_vms.advise_on_node_removal(SimpleNamespace(cluster=None), "pve3", is_still_needed=is_needed)

    assert ("rm -r /etc/pve/nodes/pve3" in advice) is not is_needed


def test_vm_that_proxmox_ha_may_restart_elsewhere_is_not_given_up():
    pve = Mock(Proxmox, **{"offline_vm_config.return_value": vm().config})

    with pytest.raises(NodeFailed, match="Proxmox HA may restart it"):
        lost_vms.read_lost_vm(context(pve), VmRow(107, "pve1", "k3s-vm-pve1", is_ha_resource=True))


@pytest.mark.parametrize(("online", "lowers_votes"), [({"pve1"}, True), ({"pve1", "pve2"}, False)])
def test_steps_that_remove_a_dead_host_keep_the_quorum_of_proxmox(online, lowers_votes):
    hosts = tuple(ProxmoxHost(name, "", is_online=name in online, is_local=False) for name in ("pve1", "pve2", "pve3"))
    run = context(None, cluster=ClusterStatus(hosts, is_quorate=True))

    advice = lost_vms.advise_on_node_removal(run, "pve3", is_still_needed=False)

    assert ("pvecm expected 1" in advice) is lowers_votes
    for text in (advice, lost_vms.advise_on_node_removal(run, "pve3", is_still_needed=True)):
        assert ("ends at the next boot" in text) is lowers_votes


@pytest.mark.parametrize(
    ("address", "why"),
    [
        pytest.param("192.0.2.99", "its address 192.0.2.99 answers", id="only .env still has its address"),
        pytest.param(None, "its VM's address 192.0.2.5 answers", id="only its VM has an address"),
    ],
)
def test_host_that_was_removed_from_the_proxmox_cluster_is_still_probed(monkeypatch, address, why):
    monkeypatch.setattr(lost_vms, "connect_extra_hosts", lambda context, _hosts: context)
    monkeypatch.setattr(lost_vms, "find_answering_macs", lambda *_: True)
    pve = Mock(Proxmox, links={"pve1": None}, **{"members.return_value": []})
    run = SimpleNamespace(
        pve=pve, config=config(node_config(1, host="192.0.2.11"), node_config(3, host=address)), silent=set()
    )

    with pytest.raises(NodeFailed, match=why):
        lost_vms.refuse_if_alive(run, "pve3", ["192.0.2.5"])


def test_host_that_has_already_left_the_proxmox_cluster_is_not_removed_again():
    hosts = (ProxmoxHost("pve1", "", is_online=True, is_local=True),)
    run = context(None, cluster=ClusterStatus(hosts, is_quorate=True))

    advice = lost_vms.advise_on_node_removal(run, "pve3", is_still_needed=False)

    assert ("pvecm" in advice, "rm -r /etc/pve/nodes/pve3" in advice) == (False, True)
