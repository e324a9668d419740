"""The virtual IP and the system replicas that `init` proposes."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.failover import propose_failover, propose_for_third_server, recover_replicas
from homelab.config import build_from_values, load_without_file
from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.model.replica_counts import ON_ALL_NODES
from homelab.model.settings import Role
from homelab.model.vm_record import VirtualIp
from homelab.state import vm_notes
from support.clock import SteppingClock
from unit.builders import k3s_node, servers, vm
from unit.cli.commands.init.homes import Guest, Host, Init, interface
from unit.system_objects import chart_config, written_values

THREE = [Host()] * 3


def read_back(init):
    values = {setting.key: setting.value for setting in init.review.proposal.failover.block}
    settings = build_from_values(init.values | values)
    assert not settings.unusable
    return settings.k3s.virtual_ip, settings.k3s.system_replicas


@pytest.mark.parametrize(
    ("hosts", "answers", "address", "replicas"),
    [
        (THREE, [], "192.168.4.251", ON_ALL_NODES),
        ([Host()] * 4, [], "192.168.4.250", ON_ALL_NODES),
        ([Host(guests=(Guest(address="192.168.4.251"),)), Host(), Host()], [], "192.168.4.250", ON_ALL_NODES),
        (THREE, ["addresses", "192.168.4.50"], "192.168.4.53", ON_ALL_NODES),
        (THREE, ["addresses", "192.168.4.251"], "192.168.4.254", ON_ALL_NODES),
        (THREE, ["vip", "192.168.4.40/24"], "192.168.4.40", ON_ALL_NODES),
        (THREE, ["vip", "192.168.4.51", "addresses", "192.168.4.50"], "192.168.4.53", ON_ALL_NODES),
        (THREE, ["vip", "None"], None, ON_ALL_NODES),
        (THREE, ["vip", "no", "vip", "192.168.4.40"], "192.168.4.40", ON_ALL_NODES),
        (THREE, ["addresses", "dhcp"], None, ON_ALL_NODES),
        ([Host(), Host(), Host(interfaces=(interface("vmbr0", "10.0.0"),))], [], None, ON_ALL_NODES),
        (THREE, ["vms", "2", "1", "0"], None, None),
        ([Host()], ["vms", "3"], None, None),
    ],
)
def test_servers_on_three_hosts_get_failover(hosts, answers, address, replicas):
    init = Init(*hosts, answers=[*answers, ""]).play()

    assert read_back(init) == (address, replicas)
    assert (f"kubectl: {address}." in init.text) is bool(address)


@pytest.mark.parametrize("answer", ["yes", "10.0.0.5", "192.168.4.255", "192.168.4.1", "192.168.4.12", "192.168.4.253"])
def test_unusable_virtual_ip_is_asked_for_again(answer):
    init = Init(*THREE, answers=["vip", answer, "", ""]).play()

    assert ("Invalid answer" in init.text, read_back(init)) == (True, ("192.168.4.251", ON_ALL_NODES))


def test_cluster_that_is_joined_keeps_its_settings():
    init = Init(*THREE)

    init.review.change(init.review.choices._replace(servers="192.168.4.5"))

    assert read_back(init) == (None, None)


@pytest.mark.parametrize(
    ("environment", "holder", "keys"),
    [
        ({"K3S_VIP": "192.168.4.9"}, "", ["K3S_SYSTEM_REPLICAS"]),
        ({"K3S_SERVER_URL": "https://192.168.4.9:6443"}, "", ["K3S_SYSTEM_REPLICAS"]),
        ({"K3S_SYSTEM_REPLICAS": "3"}, "", ["K3S_VIP"]),
        ({}, "a printer", ["K3S_SYSTEM_REPLICAS"]),
    ],
)
def test_setting_is_left_out_if_the_environment_has_it_or_no_address_is_free(environment, holder, keys):
    vms = Init(*THREE).review.proposal.vms

    proposed = propose_failover(vms, load_without_file(environment)[0], "192.168.4.40", (), lambda _: [holder])

    assert [setting.key for setting in proposed.block] == keys


@pytest.mark.parametrize(
    ("server_hosts", "new_count", "options", "is_proposed"),
    [
        pytest.param("ab", 1, {}, True, id="the third server"),
        pytest.param("a", 2, {}, True, id="the second and the third"),
        pytest.param("a", 1, {}, False, id="only a second VM"),
        pytest.param("abc", 1, {}, False, id="a fourth VM"),
        pytest.param("aab", 1, {}, False, id="three servers exist"),
        pytest.param("ab", 1, {"role": Role.AGENT}, False, id="an agent"),
        pytest.param("ab", 1, {"ip_config": "ip=dhcp"}, False, id="the servers use DHCP"),
        pytest.param("ab", 1, {"virtual_ip": VirtualIp("192.168.4.9", 9, "")}, False, id="the servers have one"),
    ],
)
def test_virtual_ip_is_proposed_with_the_third_server(server_hosts, new_count, options, is_proposed):
    new = Init(*[Host()] * new_count).review.proposal.vms
    new = [one._replace(config=one.config._replace(role=options.get("role", Role.AUTO))) for one in new]
    existing = []
    for number, host in enumerate(server_hosts, start=50):
        found = vm({"ipconfig0": options.get("ip_config", f"ip=192.168.4.{number}/24")}, node=host)
        record = vm_notes.read(found.config)._replace(virtual_ip=options.get("virtual_ip"))
        existing.append(vm_notes.as_if_saved(found, record))

    proposed = propose_for_third_server(existing, new, load_without_file({})[0], "192.168.4.40", (), lambda _: [""])

    assert proposed.virtual_ip == ("192.168.4.40" if is_proposed else "")
    assert proposed.has_replicas is is_proposed


@pytest.mark.parametrize("answer", [Unreachable("SSH"), [{"metadata": {}, "spec": {"valuesContent": "replicas: 2"}}]])
def test_replicas_are_not_recovered_without_values_that_homelab_wrote(monkeypatch, answer):
    monkeypatch.setattr(K3sServer, "list_objects", Mock(side_effect=[answer]))
    init = Init(Host())
    init.pve.links = {}

    assert recover_replicas(init.review.proposer.discovery, ["192.168.4.5"], SteppingClock()) == []
    assert ("Cannot read K3S_SYSTEM_REPLICAS" in "".join(init.lines)) == isinstance(answer, Unreachable)


@pytest.mark.parametrize(("pods", "nodes", "value"), [(2, 2, "2"), (3, 4, "3"), (4, 4, "all"), (10, 11, "all")])
def test_recovered_replicas_are_all_if_every_node_has_a_pod(monkeypatch, pods, nodes, value):
    monkeypatch.setattr(K3sServer, "list_objects", lambda *_: [chart_config(written_values(pods, pods > 2))])
    monkeypatch.setattr(K3sServer, "nodes", lambda _: servers(nodes))

    (setting,) = recover_replicas(Init(Host()).review.proposer.discovery, ["192.168.4.5"], SteppingClock())

    assert setting.value == value


def test_count_that_a_taint_has_lowered_is_recovered_as_all(monkeypatch):
    monkeypatch.setattr(K3sServer, "list_objects", lambda *_: [chart_config(written_values(2, True))])
    monkeypatch.setattr(K3sServer, "nodes", lambda _: (*servers(2), k3s_node("c", taints=("gpu:NoSchedule",))))

    (setting,) = recover_replicas(Init(Host()).review.proposer.discovery, ["192.168.4.5"], SteppingClock())

    assert setting.value == "all"
