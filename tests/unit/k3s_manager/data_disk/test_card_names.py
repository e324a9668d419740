"""k3s stays on its network card when another OS has another name for it."""

import json

import pytest

from homelab.k3s_manager.data_disk.card_names import update_flannel_interface
from homelab.k3s_manager.service.first_start import find_os_failure
from homelab.k3s_manager.service.known_errors import match_error
from support.fake_shell import done
from unit.builders import vm
from unit.k3s_manager.data_disk.machines import machine

UNIT = "/etc/systemd/system/k3s.service"
CONFIG = "/etc/rancher/k3s/config.yaml"
MACS = ("bc:24:11:00:00:0a", "bc:24:11:00:00:0b")
VM_CONFIG = vm({f"net{number}": f"virtio={mac.upper()},bridge=vmbr0" for number, mac in enumerate(MACS)}).config


def os_with(texts, names=("eth0", "eth1")):
    cards = [{"ifname": name, "address": mac, "addr_info": []} for name, mac in zip(names, MACS, strict=True)]
    return machine(texts, {"ip -j": done(json.dumps([{"ifname": "tailscale0", "addr_info": []}, *cards]))})


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (UNIT, "ExecStart=k3s agent --flannel-iface={} --node-label card=ens18\n"),
        (UNIT, "ExecStart=k3s \\\n\tagent \\\n\t'--flannel-iface' \\\n\t'{}' \\\n"),
        ("/etc/default/k3s", 'FLAGS="--flannel-iface {}"'),
        (CONFIG, '# Küche\r\n"flannel-iface": "{}" # ens18\r\n'),
        (f"{CONFIG}.d/my net.yaml", "flannel-iface: {}\n"),
    ],
)
def test_only_the_value_of_the_flag_changes_and_the_file_keeps_its_mode(path, text):
    shell = os_with({path: text.format("ens18")})
    shell.files.change(path, mode=0o640)

    (note,) = update_flannel_interface(shell, VM_CONFIG)

    assert path in note
    assert shell.files.read(path).decode() == text.format("eth0")
    assert shell.files.entry(path).mode == 0o640
    assert update_flannel_interface(shell, VM_CONFIG) == []


@pytest.mark.parametrize(
    ("old", "names", "new"),
    [
        pytest.param("ens19", ("eth0", "eth1"), "eth1", id="second card"),
        pytest.param("enp6s18", ("eth0", "eth1"), "eth0", id="q35"),
        pytest.param("eth0", ("ens18", "ens19"), "ens18", id="undo"),
        pytest.param("eth0", ("eth1", "eth0"), "eth0", id="the name exists"),
        pytest.param("ens20", ("eth0", "eth1"), "ens20", id="no such card"),
        pytest.param("ens18.40", ("eth0", "eth1"), "ens18.40", id="VLAN"),
        pytest.param("wg0", ("eth0", "eth1"), "wg0", id="tunnel that is not up yet"),
    ],
)
def test_flag_follows_its_card_and_nothing_is_guessed(old, names, new):
    shell = os_with({CONFIG: f"flannel-iface: {old}"}, names)

    update_flannel_interface(shell, VM_CONFIG)

    assert shell.files.read(CONFIG).decode() == f"flannel-iface: {new}"


@pytest.mark.parametrize(
    "line",
    [
        'level=fatal msg="interface bond0 does not have a correct global unicast ip: no such network interface"',
        'msg="Waiting to retrieve agent configuration; server is not ready: unable to find interface bond0: route"',
    ],
)
def test_interface_that_is_still_missing_is_named_as_a_fault_of_the_os(line):
    assert "flannel-iface" in match_error(line).cause
    assert "bond0" in find_os_failure(line)
