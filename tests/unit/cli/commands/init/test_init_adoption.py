"""Which VMs of an existing k3s cluster `init` adopts, and when it offers that."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import adoption as adoption_module
from homelab.cli.commands.init.adoption import Adoption
from homelab.cli.commands.init.first_file import NewSetup
from homelab.cli.commands.init.k3s_search import K3sSearch
from homelab.cli.commands.init.node_keys import ExistingNodes
from homelab.cli.commands.init.prompts import Declined
from homelab.cli.commands.init.ssh_key import KeyChoice
from homelab.errors import Failed
from unit.builders import agent_node, k3s_node, vm
from unit.cli.commands.init.homes import Host, Init

SERVER = "192.168.4.5"


class Cluster:
    """One foreign VM and its k3s node. Without a guest agent, it is found only through the address of a server."""

    def __init__(self, monkeypatch, node, answers=None, **values):
        self.init = Init(Host(), answers=answers)
        self.discovery = self.init.review.proposer.discovery
        self.hosts = self.init.review.proposer.hosts
        self.log_in = Mock(return_value=None)
        monkeypatch.setattr(K3sSearch, "vms", [vm({"name": "kube", "tags": "", "ciuser": "me", **values})])
        monkeypatch.setattr(K3sSearch, "find_nodes", lambda _search, servers, _vms: (node,) if servers else ())
        monkeypatch.setattr(K3sSearch, "log_in", self.log_in)
        monkeypatch.setattr(K3sSearch, "find_vm", lambda search, address: search.vms[0] if address == SERVER else None)
        monkeypatch.setattr(NewSetup, "choose_key", lambda *_: KeyChoice())

    def adoption(self):
        return Adoption(self.discovery, self.hosts, ExistingNodes(self.discovery.general), "")


def test_address_that_env_cannot_express_is_left_out_of_the_block(monkeypatch):
    cluster = Cluster(monkeypatch, k3s_node("kube"), ipconfig0="gw=192.168.4.1")

    (block,) = cluster.adoption().adopt_all(SERVER).blocks

    keys = [setting.key for setting in block]
    assert ("VM_ADOPTED_1" in keys, "CLOUD_IP_CONFIG_1" in keys) == (True, False)


@pytest.mark.parametrize(
    ("values", "in_os", "written"),
    [
        pytest.param({}, "ip=10.0.0.5/24,gw=10.0.0.1", "ip=10.0.0.5/24,gw=10.0.0.1", id="only the OS knows it"),
        pytest.param({}, "ip=dhcp", "ip=dhcp", id="a broken OS could not say that it had a lease"),
        pytest.param({}, Failed("no answer"), None, id="unknown is not DHCP"),
        pytest.param({"ipconfig0": "ip=dhcp"}, "ip=10.0.0.5/24", "ip=dhcp", id="another value would restart the VM"),
        pytest.param({"cicustom": "network=local:snippets/n"}, "ip=10.0.0.5/24", None, id="a snippet sets it"),
    ],
)
def test_block_says_how_the_vm_gets_its_address(monkeypatch, values, in_os, written):
    cluster = Cluster(monkeypatch, k3s_node("kube"), **{"ipconfig0": None} | values)
    cluster.log_in.return_value = "a shell"
    monkeypatch.setattr(adoption_module, "read_ip_config", Mock(side_effect=[in_os]))

    (block,) = cluster.adoption().adopt_all(SERVER).blocks

    assert {setting.key: setting.value for setting in block}.get("CLOUD_IP_CONFIG_1") == written


def test_node_without_an_address_is_adopted_without_a_login(monkeypatch):
    cluster = Cluster(monkeypatch, agent_node("kube", addresses=()))

    adopted = cluster.adoption().adopt_all(SERVER)

    assert (adopted.names, adopted.servers, cluster.log_in.called) == ({"kube"}, SERVER, False)


def test_nothing_is_offered_if_no_foreign_vm_can_be_adopted(monkeypatch):
    cluster = Cluster(monkeypatch, k3s_node("other-name"), answers=[])

    assert cluster.adoption().offer(SERVER) is None
    assert "Skipping the k3s node other-name" in cluster.init.text


def test_adopt_writes_no_file_if_no_vm_can_be_adopted(monkeypatch):
    cluster = Cluster(monkeypatch, k3s_node("other-name"), answers=[SERVER])
    cluster.discovery.prompts.questions.can_prompt = True

    with pytest.raises(Declined, match="No node of the k3s cluster can be adopted"):
        NewSetup(cluster.discovery, cluster.hosts, {}, Path(".env")).choose_vms(None, adopts=True)


def test_adoption_is_offered_once_the_owner_has_named_a_server(monkeypatch):
    cluster = Cluster(monkeypatch, k3s_node("kube"), answers=["join", SERVER, ""])

    chosen = NewSetup(cluster.discovery, cluster.hosts, {}, Path(".env")).choose_vms(1, adopts=False)

    assert (chosen.names, chosen.are_adopted) == ({"kube"}, True)


def choose_beside(monkeypatch, name, answers):
    """Answer `init` in a home whose server it finds by itself. Return the result, its settings and the screen."""
    node = k3s_node(name, addresses=(SERVER,))
    cluster = Cluster(monkeypatch, node, answers, name=name)
    monkeypatch.setattr(K3sSearch, "find_nodes", lambda *_: (node,))
    cluster.init.pve.next_vmid = lambda: 120

    chosen = NewSetup(cluster.discovery, cluster.hosts, {}, Path(".env")).choose_vms(1, adopts=False)

    assert not cluster.init.answers
    return chosen, {setting.key: setting.value for block in chosen.blocks for setting in block}, cluster.init.text


@pytest.mark.parametrize(
    ("name", "answers", "servers", "are_adopted"),
    [
        ("kube", [""], SERVER, True),
        ("kube", ["y"], SERVER, True),
        ("kube", ["jion", '"Join"', ""], SERVER, False),
        ("kube", ["new", ""], "", False),
        ("kube", ["n", ""], "", False),
        ("kube", ["n", "join", "", ""], SERVER, False),
        ("kube", None, "", False),
        ("k3s-vm-pve1", ["n", ""], SERVER, False),
        ("k3s-vm-pve1", ["new", "join", ""], SERVER, False),
        ("k3s-vm-pve1", None, SERVER, False),
    ],
)
def test_answers_decide_what_becomes_of_the_found_cluster(monkeypatch, name, answers, servers, are_adopted):
    chosen, values, text = choose_beside(monkeypatch, name, answers)

    assert (chosen.servers, chosen.are_adopted) == (servers, are_adopted)
    assert values.get("CLOUD_USER") == ("me" if servers else None)
    assert (f"manages {name}, including automatic rebuilds" in text) == (name != "kube")


@pytest.mark.parametrize(("changes", "vmid"), [([], None), (["addresses", "dhcp"], "120")])
def test_vm_beside_the_owners_node_gets_an_id_if_it_has_no_address(monkeypatch, changes, vmid):
    _, values, _ = choose_beside(monkeypatch, "kube", ["join", *changes, ""])

    assert values.get("VMID_1") == vmid


def test_server_outside_proxmox_keeps_the_usual_user(monkeypatch):
    assert Cluster(monkeypatch, k3s_node("kube")).adoption().prepare_join(["192.0.2.77"]) == []
