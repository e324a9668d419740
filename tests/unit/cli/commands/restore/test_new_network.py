"""Whether the VMs of a lost home can have their addresses on the new host's network."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from homelab.cli.commands.restore import new_network
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.manifest import SavedNode, SavedVm
from homelab.model import BridgeState

STATIC = "ip=192.168.4.21/24,gw=192.168.4.1"


def make_backup(ip_config, *, is_server=True, address="192.168.4.21", **env):
    member = SavedNode("vm", is_server, (address,), "uuid", SavedVm(1, "pve1", 100, {"ipconfig0": ip_config}))
    return SimpleNamespace(env={"NODE_HOST_1": "192.168.4.11"} | env, manifest=SimpleNamespace(members=[member]))


def make_host(address, bridge_cidr=""):
    pve = SimpleNamespace(bridges=lambda _host: [BridgeState("vmbr1", is_active=True, cidr=bridge_cidr)])
    return SimpleNamespace(name="pve", members=[SimpleNamespace(address=address)], pve=pve)


@pytest.mark.parametrize(
    ("backup", "host", "cure"),
    [
        (make_backup(STATIC), make_host("192.168.4.99"), ""),
        (make_backup(STATIC), make_host("192.168.1.5"), "subnet to 192.168.4.0/24, with 192.168.4.1 as its own"),
        (make_backup(STATIC), make_host("192.168.1.5", "192.168.4.5/24"), ""),
        (make_backup(STATIC, NODE_HOST_1="10.0.0.2"), make_host("192.168.1.5"), ""),  # the VM had a VLAN of its own
        (make_backup("ip=dhcp"), make_host("192.168.1.5"), "subnet to 192.168.4.0/24. Then"),
        (make_backup("ip=dhcp", is_server=False), make_host("192.168.1.5"), ""),
        (make_backup("ip=dhcp", address="fd00::21"), make_host("192.168.1.5"), ""),
    ],
)
def test_another_subnet_is_refused_with_the_routers_setting(backup, host, cure):
    with pytest.raises(CannotBegin) if cure else nullcontext() as refused:
        new_network.require_old_subnet(backup, host)

    assert refused is None or cure in refused.value.cure


@pytest.mark.parametrize(("answering", "why"), [("192.168.4.21", "address of vm"), ("192.168.4.20", "virtual IP")])
def test_address_that_answers_is_refused(monkeypatch, answering, why):
    monkeypatch.setattr(new_network, "find_answering_macs", lambda address, *_: ("",) if address == answering else ())

    with pytest.raises(CannotBegin, match=why):
        new_network.require_free_addresses(make_backup(STATIC, K3S_VIP="192.168.4.20"), make_host("192.168.4.9"), 22)
    new_network.require_free_addresses(make_backup("ip=dhcp"), make_host("192.168.4.9"), 22)
