"""The migration that `status` prints when two of three servers share a host."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.k3s_manager.nodes.roles import find_critical_hosts
from homelab.model import ClusterStatus, Plan, ProxmoxHost, Verdict
from homelab.recovery.crowded_servers import suggest_migration
from homelab.runtime.invocation import TYPED_AS
from unit.builders import STORAGE, k3s_cluster, k3s_node, node_facts, vm
from unit.contexts import context

STOP, START = "homelab stop k3s-vm-pve3", "homelab start k3s-vm-pve3"


@pytest.mark.parametrize(
    ("hosts", "options", "commands"),
    [
        pytest.param((1, 2, 2), {}, [STOP, "ssh qm migrate 103 pve3", START], id="new host"),
        pytest.param((1, 2, 2), {"links": []}, [STOP, "ssh qm migrate 103 pve3", "homelab trust", START], id="unknown"),
        pytest.param((1, 2, 2), {"storage": "tank"}, [STOP, "ssh qm migrate 103 pve3 --targetstorage tank", START]),
        pytest.param((1, 2, 2), {"online": 2}, [""], id="no free host"),
        pytest.param((1, 2, 2), {"values": {"hostpci0": "01:00"}}, [""], id="the VMs need their host's devices"),
        pytest.param((2, 2, 2), {}, [""], id="one move is not enough"),
        pytest.param((1, 2, 3), {}, [""], id="spread already"),
    ],
)
def test_server_is_moved_only_if_that_lets_the_cluster_survive_any_host(monkeypatch, hosts, options, commands):
    monkeypatch.setenv(TYPED_AS, "homelab")
    nodes = []
    for number, host in enumerate(hosts, start=1):
        found = vm({"smbios1": f"uuid={number}", **options.get("values", {})}, node=f"pve{host}", vmid=100 + number)
        nodes.append(node_facts(Verdict.HEALTHY, found, number=number))
    cluster = k3s_cluster(*(k3s_node(f"k3s-vm-pve{number}", system_uuid=str(number)) for number in (1, 2, 3)))
    pve = Mock(Proxmox, links=options.get("links", ["pve3"]), **{"ssh_command.return_value": "ssh"})
    pve.storages.return_value = [STORAGE._replace(name=options.get("storage", STORAGE.name))]
    members = tuple(ProxmoxHost(f"pve{n}", "", n <= options.get("online", 3), is_local=False) for n in (1, 2, 3))
    run = context(pve, cluster=ClusterStatus(members, is_quorate=True))

    line = suggest_migration(run, Plan((), cluster, others=tuple(nodes)), find_critical_hosts(nodes, cluster))

    assert line.split(" && ") == commands
