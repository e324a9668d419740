"""What `init` does with Proxmox hosts and k3s servers that it cannot use."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import k3s_search
from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.k3s_search import K3sSearch
from homelab.cli.commands.init.prompts import Prompts
from homelab.clients.ssh.host_keys import KeyRefused, UnknownHostKey
from homelab.errors import Interrupted, NodeFailed, Refused, Unreachable
from homelab.model import ProxmoxHost
from support.fake_shell import FakeShell, done
from unit.builders import CONFIG, STORAGE, k3s_node, vm

HOSTS = (ProxmoxHost("pve1", "192.0.2.11", is_online=True, is_local=True),)


def discovery(pve, said, *shells):
    prompts = Prompts(SimpleNamespace(report=SimpleNamespace(note=said.append)), uses_defaults=True)
    pve.cluster_vms.return_value = ()
    first = FirstNode("pve1", "192.0.2.11", HOSTS, pve, None)
    return ClusterDiscovery(prompts, CONFIG, Mock(**{"server.side_effect": shells}), Mock(), first)


def server(login_error=None):
    shell = FakeShell(lambda *_: done())
    shell.connect = Mock(side_effect=login_error)
    return shell


@pytest.mark.parametrize(
    ("storages", "why"),
    [
        (Refused("GET storage", "proxy loop", status=500), "proxy loop"),
        ((), "no storage for VM disks"),
        ((STORAGE._replace(content=frozenset({"iso"})),), "no storage for VM disks"),
    ],
)
def test_node_without_a_usable_storage_is_skipped_with_the_reason(storages, why):
    said = []
    pve = Mock(**{"storages.side_effect": [storages], "bridges.return_value": ()})

    with pytest.raises(NodeFailed, match="cannot create any VM"):
        discovery(pve, said).nodes(HOSTS)

    assert "Skipping pve1" in said[-1]
    assert why in said[-1]


def test_next_k3s_server_is_asked_if_one_is_down_or_cannot_list_its_nodes(monkeypatch):
    said = []
    nodes = (k3s_node("kube"),)
    answering = Mock(**{"nodes.side_effect": [NodeFailed("k3s is not running"), nodes]})
    monkeypatch.setattr(k3s_search, "K3sServer", lambda *_: answering)
    search = K3sSearch(discovery(Mock(), said, server(Unreachable("SSH", "no route")), server(), server()))

    assert search.find_nodes("192.0.2.1,192.0.2.2,192.0.2.3", []) == nodes
    assert "no route" in said[0]
    assert "k3s is not running" in said[1]


@pytest.mark.parametrize("login_error", [Interrupted("interrupted"), None], ids=["login", "listing"])
def test_ctrl_c_is_not_taken_for_a_missing_cluster(monkeypatch, login_error):
    monkeypatch.setattr(k3s_search, "K3sServer", lambda *_: Mock(**{"nodes.side_effect": Interrupted("interrupted")}))

    with pytest.raises(Interrupted):
        K3sSearch(discovery(Mock(), [], server(login_error))).find_nodes("192.0.2.1", [])


def test_unknown_host_key_gets_a_cure_that_works_without_an_env_file():
    said = []
    shell = server(UnknownHostKey("unknown key", "", "Run homelab trust."))

    assert K3sSearch(discovery(Mock(), said, shell)).log_in("192.0.2.1", "ubuntu", None) is None
    assert shell.ssh_command in said[-1]
    assert "homelab trust" not in said[-1]


def test_no_cluster_is_chosen_if_the_servers_belong_to_several():
    said = []
    pve = Mock(**{"agent_file_read.side_effect": lambda _node, vmid, _path: f"the CA of {vmid}"})
    vms = [vm({"name": f"kube{n}", "ipconfig0": f"ip=192.0.2.{n}/24"}, vmid=100 + n) for n in (1, 2)]

    assert K3sSearch(discovery(pve, said)).find_nodes("", vms) == ()
    assert "kube1 (192.0.2.1), kube2 (192.0.2.2)" in said[-1]


def test_refused_key_gets_the_command_that_adds_it_through_the_guest_agent():
    said = []
    pve = Mock(**{"agent_file_read.return_value": "ssh-ed25519 AAAA", "ssh_command.return_value": "ssh root@pve1"})
    shell = server(KeyRefused("login refused", "", "Run ssh-copy-id.", user="ubuntu", public_key="id.pub", commands=()))

    assert K3sSearch(discovery(pve, said, shell)).log_in("192.0.2.1", "ubuntu", vm()) is None
    assert "ssh root@pve1 qm guest exec 107 " in said[-1]
    assert "ssh-copy-id" not in said[-1]


def test_new_cluster_needs_no_server():
    assert discovery(Mock(), []).ask_servers([], default="", managed="") == ""
