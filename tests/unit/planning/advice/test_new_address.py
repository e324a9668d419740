"""The steps that give a k3s server another address, or its old one back."""

import pytest

from homelab.errors import Problem
from homelab.model import K3sFacts
from homelab.planning.advice.new_address import describe_move, describe_moved_server
from unit.builders import k3s_node, node_config, vm

NAME = "k3s-vm-pve1"
OLD = "ip=192.0.2.5/24,gw=192.0.2.1"
NEW = "ip=192.0.2.6/24,gw=192.0.2.1"


def advise_move(k3s):
    return describe_move(node_config(ip_config=NEW), vm({"ipconfig0": OLD}), k3s)


def test_server_that_k3s_already_knows_by_the_new_address_is_only_restarted():
    cure = advise_move(K3sFacts(is_wanted=True, nodes=(k3s_node(NAME, addresses=("192.0.2.6",)),)))

    assert cure.endswith(f" restart {NAME}")
    assert "--cluster-reset" not in cure


@pytest.mark.parametrize("is_etcd", [True, False])
def test_moved_server_starts_once_without_network_policies_whatever_its_datastore(is_etcd):
    cure = advise_move(K3sFacts(is_wanted=True, nodes=(k3s_node(NAME, is_etcd=is_etcd),)))

    assert ("disable-network-policy: true" in cure, "--cluster-reset" in cure) == (True, is_etcd)


def test_move_does_not_begin_with_a_backup_while_k3s_is_down():
    cure = advise_move(K3sFacts(is_wanted=True, problem=Problem("cannot query k3s")))

    assert "2. Change the address on pve1" in cure
    assert "Back up" not in cure


@pytest.mark.parametrize(
    ("in_env", "advice"),
    [
        (OLD, "To return to the address in CLOUD_IP_CONFIG_1, run:"),
        (NEW, "To return to 192.0.2.5, put that address into CLOUD_IP_CONFIG_1 in .env, and run:"),
    ],
)
def test_way_back_for_a_server_that_was_moved_in_proxmox_edits_env_only_if_necessary(in_env, advice):
    problem = describe_moved_server(node_config(ip_config=in_env), vm({"ipconfig0": NEW}), ["192.0.2.5"])

    assert problem.cure.startswith(advice)


@pytest.mark.parametrize(
    ("old", "servers", "stated", "option"),
    [
        (OLD, "192.0.2.1", (), " --nameserver 198.51.100.1"),
        (OLD, "192.0.2.1 192.0.2.2 9.9.9.9", (), " --nameserver '198.51.100.1 9.9.9.9'"),
        (OLD, "9.9.9.9", (), ""),
        (OLD, "192.0.2.1", (("CLOUD_NAMESERVER", "192.0.2.1"),), ""),
        ("ip=dhcp", "192.0.2.1", (), ""),
    ],
)
def test_new_gateway_replaces_a_dns_server_in_the_old_subnet_unless_env_names_it(old, servers, stated, option):
    block = node_config(ip_config="ip=198.51.100.5/24,gw=198.51.100.1", nameserver=servers, stated=stated)

    cure = describe_move(block, vm({"ipconfig0": old, "nameserver": servers}), K3sFacts(is_wanted=True))

    assert f"--ipconfig0 {block.ip_config}{option}\n" in cure
