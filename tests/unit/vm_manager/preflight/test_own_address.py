"""Whether a new OS keeps an address that only the present OS has."""

import json
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.config import parsers
from homelab.context import Context
from homelab.errors import NodeFailed, Problem
from homelab.guest.access.login import GuestAccess
from homelab.guest.network.connectivity import read_ip_config
from homelab.model import Action, K3sFacts, Verdict
from homelab.vm_manager.preflight import own_address
from homelab.vm_manager.preflight.addresses import check_address
from support.fake_shell import FakeShell, done
from unit.builders import STOPPED, k3s_cluster, k3s_node, node_config, node_facts, node_plan, vm

MAC = "BC:24:11:89:C8:02"
INSTALLED = {"net0": f"virtio={MAC},bridge=vmbr0", "ipconfig0": "", "tags": ""}
SETTING = "ip=192.0.2.99/24,gw=192.0.2.1"
OTHER_SETTING = "ip=192.0.2.98/24,gw=192.0.2.1"
STATIC = {"family": "inet", "local": "192.0.2.99", "prefixlen": 24, "scope": "global"}
LEASED = {**STATIC, "dynamic": True}
VIRTUAL = {**STATIC, "local": "192.0.2.222", "prefixlen": 32}
ROUTE = "default via 192.0.2.1 dev ens18 proto static \n"
MEMBER = k3s_cluster(k3s_node("k3s-vm-pve1"))
SILENT = K3sFacts(is_wanted=True, problem=Problem("no server responds"))


def machine_with(*addresses, routes=ROUTE):
    tunnel = {"ifname": "wg0", "addr_info": [{**STATIC, "local": "10.8.0.2"}]}
    listing = json.dumps([tunnel, {"ifname": "ens18", "address": MAC.lower(), "addr_info": addresses}])
    return FakeShell(lambda line, _: done(routes if "route" in line else listing))


@pytest.mark.parametrize(
    ("addresses", "routes", "setting"),
    [
        ([VIRTUAL, STATIC], ROUTE, SETTING),
        ([VIRTUAL, LEASED], ROUTE, "ip=dhcp"),
        ([STATIC], "default via 192.0.2.1 dev ens18 proto dhcp src 192.0.2.99 metric 100 \n", "ip=dhcp"),
        ([STATIC], f"{ROUTE}default via 192.0.2.1 dev ens19 proto dhcp src 192.0.2.9 metric 100 \n", SETTING),
        ([STATIC], "default via 10.8.0.1 dev wg0 \n", "ip=192.0.2.99/24"),
    ],
)
def test_address_of_the_first_card_is_read_as_a_value_for_env(addresses, routes, setting):
    assert parsers.ip_config(read_ip_config(machine_with(*addresses, routes=routes), vm(INSTALLED).config)) == setting


@pytest.mark.parametrize("listing", ["", "[]", "[1]", "null"])
def test_unreadable_address_is_not_taken_for_dhcp(listing):
    with pytest.raises(NodeFailed, match="cannot find the IPv4 address"):
        read_ip_config(FakeShell(lambda *_: done(listing)), vm(INSTALLED).config)


@pytest.mark.parametrize(
    ("in_os", "in_env", "values", "cluster", "cure"),
    [
        pytest.param(STATIC, "", {}, MEMBER, f"CLOUD_IP_CONFIG_1={SETTING}", id="from the installer"),
        pytest.param(STATIC, "", {}, SILENT, SETTING, id="k3s is down"),
        pytest.param(STATIC, "ip=dhcp", {}, MEMBER, SETTING, id="DHCP is stated for all VMs"),
        pytest.param(STATIC, "", {"ipconfig0": "ip=dhcp"}, MEMBER, SETTING, id="clone with its own netplan file"),
        pytest.param(STATIC, SETTING, {}, MEMBER, "", id="stated"),
        pytest.param(LEASED, "", {}, MEMBER, "", id="really DHCP"),
        pytest.param(None, "", {}, MEMBER, "ip=192.0.2.99/PREFIX", id="off"),
        pytest.param(None, "", {}, SILENT, "ip=ADDRESS/PREFIX", id="only server is off"),
        pytest.param(None, SETTING, {}, SILENT, "", id="off, and stated"),
        pytest.param(None, "ip=dhcp", {}, MEMBER, "", id="off, and DHCP is stated"),
        pytest.param(None, "", {"ipconfig0": "ip=dhcp"}, MEMBER, "", id="off, and Proxmox says DHCP"),
        pytest.param(None, OTHER_SETTING, {}, MEMBER, "ip=192.0.2.99/PREFIX", id="mistyped"),
        pytest.param(LEASED, OTHER_SETTING, {"ipconfig0": "ip=dhcp"}, MEMBER, "", id="move from DHCP"),
        pytest.param(STATIC, "ip=dhcp", {"ipconfig0": SETTING}, MEMBER, "", id="move to DHCP"),
        pytest.param(STATIC, "", {"cicustom": "network=local:snippets/net.yaml"}, MEMBER, "", id="network snippet"),
        pytest.param(STATIC, "", {}, k3s_cluster(), "", id="no k3s node"),
        pytest.param(STATIC, "", {"tags": "homelab"}, MEMBER, "", id="made by homelab"),
    ],
)
def test_rebuild_is_refused_only_if_the_address_may_be_lost(monkeypatch, in_os, in_env, values, cluster, cure):
    guests = Mock(GuestAccess, **{"connect_once.return_value": machine_with(in_os)})
    monkeypatch.setattr(own_address, "GuestAccess", lambda _: guests)
    block = node_config(ip_config=in_env or "ip=dhcp", stated=(("CLOUD_IP_CONFIG", in_env),) if in_env else ())
    found = vm({**INSTALLED, **values}, **({} if in_os else STOPPED))

    problem = own_address.find_address_obstacle(
        Mock(Context), node_facts(Verdict.HEALTHY, found, config=block), cluster
    )

    assert cure in problem.cure if cure else problem is None


@pytest.mark.parametrize(
    ("in_os", "values", "cluster", "is_adopted", "stored"),
    [
        pytest.param([STATIC], {}, MEMBER, False, SETTING, id="static"),
        pytest.param([LEASED], {}, MEMBER, False, "ip=dhcp", id="DHCP"),
        pytest.param([], {}, MEMBER, False, "", id="no address"),
        pytest.param([STATIC], {"ipconfig1": SETTING}, MEMBER, False, "", id="Proxmox has it"),
        pytest.param([STATIC], {"cicustom": "network=local:snippets/n"}, MEMBER, False, "", id="network snippet"),
        pytest.param([STATIC], {}, SILENT, True, SETTING, id="k3s is down in an adopted VM"),
        pytest.param([STATIC], {}, SILENT, False, "", id="an automatic repair is not held back"),
    ],
)
def test_rebuild_is_refused_if_only_the_os_configures_a_further_card(
    monkeypatch, in_os, values, cluster, is_adopted, stored
):
    guests = Mock(GuestAccess, **{"connect_once.return_value": machine_with(*in_os)})
    monkeypatch.setattr(own_address, "GuestAccess", lambda _: guests)
    cards = {"net0": "virtio=BC:24:11:00:00:01", "ipconfig0": OTHER_SETTING, "net1": INSTALLED["net0"]}
    facts = node_facts(Verdict.HEALTHY, vm({**INSTALLED, **cards, **values}), config=node_config(is_adopted=is_adopted))
    pve = Mock(ProxmoxQueries, ssh_command=lambda host: f"ssh {host}")

    problem = own_address.find_address_obstacle(Mock(Context, pve=pve), facts, cluster)

    assert problem.cure.endswith(f"ssh pve1 qm set 107 --ipconfig1 {stored}") if stored else problem is None


@pytest.mark.parametrize("drive", ["local-lvm:vm-107-cloudinit,media=cdrom", "none,media=cdrom"])
def test_cloud_init_is_disabled_before_its_settings_change_if_the_vm_has_it(monkeypatch, drive):
    guests = Mock(GuestAccess, **{"connect_once.return_value": machine_with(STATIC)})
    monkeypatch.setattr(own_address, "GuestAccess", lambda _: guests)
    cards = {"net0": "virtio=BC:24:11:00:00:01", "ipconfig0": OTHER_SETTING, "net1": INSTALLED["net0"]}
    facts = node_facts(Verdict.HEALTHY, vm({**INSTALLED, **cards, "ide2": drive}))

    problem = own_address.find_address_obstacle(Mock(Context, pve=Mock(ProxmoxQueries)), facts, MEMBER)

    first_command = problem.cure.splitlines()[1]
    assert first_command.endswith("touch /etc/cloud/cloud-init.disabled") is ("cloudinit" in drive)


def test_vm_behind_a_router_is_not_taken_for_another_machine_at_its_own_address():
    pve = Mock(ProxmoxQueries, members=list, cluster_vms=list, root=lambda _: FakeShell(lambda *_: done()))

    def check(setting):
        facts = node_facts(Verdict.HEALTHY, vm(INSTALLED), config=node_config(ip_config=setting))
        check_address(pve, node_plan(Action.REPLACE, facts), MEMBER, 22)

    check(SETTING)
    with pytest.raises(NodeFailed, match="already in use"):
        check(OTHER_SETTING)
