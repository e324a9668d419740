"""`ip address` and `ip link` against what iproute2 6.1 (Debian 12, Ubuntu 24.04) printed for the same interfaces."""

import json

import pytest

from pvelab.network import iproute
from pvelab.network.iproute import LOOPBACK, Address, Link, link_local
from pvelab.network.machines import Process, UsageError

MAC = "bc:24:11:b5:99:b2"
LEASED = Address("10.9.0.5", 24, metric=100, is_dynamic=True, has_broadcast=True, left_s=3597)
ETH0 = Link("eth0", MAC, (LEASED, link_local(MAC)), other_names=("enp0s18", "ens18"))
SPARE = Link("eth1", "6a:99:57:2d:da:62", is_up=False, qdisc="noop")
ONLY_ETH0 = (
    '[{"ifindex":2,"ifname":"eth0","flags":["BROADCAST","MULTICAST","UP","LOWER_UP"],"mtu":1500,"qdisc":"fq_codel",'
    '"operstate":"UP","group":"default","txqlen":1000,"altnames":["enp0s18","ens18"],"addr_info":[{"family":"inet",'
    '"local":"10.9.0.5","prefixlen":24,"metric":100,"broadcast":"10.9.0.255","scope":"global","dynamic":true,'
    '"label":"eth0","valid_life_time":3597,"preferred_life_time":3597}]}]\n'
)


def ip(line):
    process = Process(None, line.split())
    try:
        code = iproute.ip(process, {"address": iproute.addresses([LOOPBACK, ETH0, SPARE])})
    except UsageError as problem:
        return problem.code, "", f"{problem}\n"
    return code, process.out.decode(), process.err.decode()


def test_links_are_reported_as_by_iproute2():
    printed = ip("ip -j -4 addr show")[1]
    assert json.loads(printed)[1:] == json.loads(ONLY_ETH0)
    assert ONLY_ETH0[1:] in printed
    assert [link["ifname"] for link in json.loads(ip("ip -j a")[1])] == ["lo", "eth0", "eth1"]


def test_link_local_address_is_among_the_others_in_json():
    loopback, card, _ = json.loads(ip("ip -j addr")[1])
    assert [one["local"] for one in loopback["addr_info"]] == ["127.0.0.1", "::1"]
    assert card["addr_info"][1] == {
        "family": "inet6",
        "local": "fe80::be24:11ff:feb5:99b2",
        "prefixlen": 64,
        "scope": "link",
        "valid_life_time": 4294967295,
        "preferred_life_time": 4294967295,
    }


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("ip -x addr", 255, 'Option "-x" is unknown, try "ip -help".\n'),
        ("ip addr", 255, "only `ip -j [-4|-6] address show` is known here\n"),
        ("ip -j addr show eth0", 255, "only `ip -j [-4|-6] address show` is known here\n"),
        ("ip rule", 1, 'Object "rule" is unknown, try "ip help".\n'),
    ],
)
def test_invalid_arguments_give_the_real_ip_error(line, code, said):
    assert ip(line) == (code, "", said)
