"""Finding a VM's address from its network card or from inside the guest."""

import pytest

from homelab.clients.proxmox.interfaces import parse_interfaces
from homelab.clients.proxmox.parsers import AgentInterface
from homelab.guest.access.address import find_other_address, find_routable_address, link_local_address
from unit.builders import vm

MAC, OTHER = "BC:24:11:B5:99:B2", "BC:24:11:00:00:02"


@pytest.mark.parametrize(
    ("net0", "address"),
    [
        (f"virtio={MAC},bridge=vmbr0", "fe80::be24:11ff:feb5:99b2%vmbr0"),
        ("virtio=00:11:22:33:44:55,bridge=home", "fe80::211:22ff:fe33:4455%home"),
        (f"virtio={MAC},bridge=vmbr0,tag=20", ""),
        (f"virtio={MAC}", ""),
        ("", ""),
    ],
)
def test_link_local_address_is_derived_from_the_first_nic(net0, address):
    assert link_local_address(vm({"net0": net0}).config) == address


def test_addresses_of_other_cards_and_unroutable_addresses_are_ignored():
    cards = (
        AgentInterface("eth1", OTHER, ("192.0.2.8",)),
        AgentInterface("eth0", MAC.lower(), ("fe80::1", "2001:db8::7", "169.254.0.1", "192.0.2.7")),
    )
    assert (find_routable_address(cards, MAC), find_routable_address(cards[:1], MAC)) == ("192.0.2.7", "")


def test_ip_output_is_parsed():
    printed = """[{"ifindex":1,"ifname":"lo","link_type":"loopback","address":"00:00:00:00:00:00","addr_info":[
        {"family":"inet","local":"127.0.0.1","prefixlen":8,"scope":"host","label":"lo"}]},
      {"ifindex":2,"ifname":"eth0","link_type":"ether","address":"bc:24:11:b5:99:b2","addr_info":[
        {"family":"inet","local":"192.0.2.7","prefixlen":24,"scope":"global","dynamic":true,"label":"eth0"}]},
      {"ifindex":3,"ifname":"tun0","link_type":"none","addr_info":[]}]"""

    assert parse_interfaces(printed) == (
        AgentInterface("lo", "00:00:00:00:00:00", ("127.0.0.1",)),
        AgentInterface("eth0", MAC, ("192.0.2.7",)),
        AgentInterface("tun0", "", ()),
    )


@pytest.mark.parametrize("odd", ["", "1: lo: <LOOPBACK,UP>", "{}", "[1]", '[{"ifname": "eth0"}]', "null"])
def test_unexpected_ip_output_yields_no_interfaces(odd):
    assert parse_interfaces(odd) == ()


@pytest.mark.parametrize(
    ("ip_config", "addresses", "other"),
    [
        ("ip=192.0.2.5/24", ("fe80::1", "192.0.2.99"), "192.0.2.99"),
        ("ip=192.0.2.5/24", ("192.0.2.99", "192.0.2.5"), ""),
        ("ip=192.0.2.5/24", ("fe80::1",), ""),
        ("ip=dhcp", ("192.0.2.99",), ""),
    ],
)
def test_only_an_address_in_place_of_the_static_one_counts(ip_config, addresses, other):
    config = vm({"net0": f"virtio={MAC},bridge=vmbr0", "ipconfig0": ip_config}).config

    assert find_other_address([AgentInterface(name="ens18", mac=MAC, addresses=addresses)], config) == other
