"""keepalived in a VM, the listener for other VRRP routers, and the address lookup of a VM that holds the virtual IP."""

from __future__ import annotations

import json
import os
import runpy
import socket
import subprocess
import sys
from ipaddress import IPv4Interface
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.interfaces import parse_interfaces
from homelab.clients.proxmox.parsers import AgentInterface
from homelab.errors import Misunderstood, NodeFailed
from homelab.guest.access.address import find_routable_address
from homelab.guest.access.login import MountedShell
from homelab.guest.files import listen_vrrp, read_file
from homelab.guest.network import keepalived
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done

VIP = "192.0.2.50"
MAC = "BC:24:11:00:00:01"
ETH0 = keepalived.Interface("eth0", IPv4Interface("192.0.2.21/24"))
PACKET = bytes.fromhex("45c0002800010000ff700000 c0000209 e0000012 2133640100010000 c0000235 0000000000000000")


def entry(address: str, prefix: int, label: str) -> dict[str, object]:
    return {"family": "inet", "local": address, "prefixlen": prefix, "label": label}


LINKS = json.dumps(
    [
        {"ifname": "eth0", "address": MAC, "addr_info": [entry(VIP, 32, "eth0:vip"), entry("192.0.2.21", 24, "eth0")]},
        {"ifname": "eth1", "addr_info": [entry("198.51.100.21", 24, "eth1")]},
        {"ifname": "cni0", "addr_info": [entry("10.42.0.1", 24, "cni0")]},
    ]
)


def answering(stdout: str = "", stderr: str = "", exit_code: int = 0) -> FakeShell:
    return FakeShell(lambda *_: done(stdout, stderr, exit_code))


def test_address_lookup_ignores_the_virtual_ip_even_if_it_is_listed_first() -> None:
    from_agent = [AgentInterface("eth0:vip", MAC, (VIP,)), AgentInterface("eth0", MAC, ("192.0.2.21",))]

    assert find_routable_address(from_agent, MAC) == "192.0.2.21"
    assert find_routable_address(parse_interfaces(LINKS), MAC) == "192.0.2.21"


@pytest.mark.parametrize(("address", "name"), [(VIP, "eth0"), ("198.51.100.50", "eth1")])
def test_interface_is_the_one_in_whose_subnet_the_address_is(address: str, name: str) -> None:
    assert keepalived.find_interface(answering(LINKS), "vm", address).name == name


@pytest.mark.parametrize("address", ["192.0.2.21", "192.0.2.0", "192.0.2.255", "10.42.0.50", "203.0.113.50"])
def test_own_network_broadcast_pod_and_foreign_addresses_are_refused(address: str) -> None:
    with pytest.raises(NodeFailed, match=f"cannot use {address} as the virtual IP"):
        keepalived.find_interface(answering(LINKS), "vm", address)


def test_unreadable_output_is_an_error_and_not_an_empty_network() -> None:
    with pytest.raises(Misunderstood):
        keepalived.find_interface(answering("oops"), "vm", VIP)
    with pytest.raises(Misunderstood):
        keepalived.listen(answering("oops"), ETH0)
    with pytest.raises(NodeFailed, match="Operation not permitted"):
        keepalived.listen(answering("", "Operation not permitted", 1), ETH0)


def test_stopped_keepalived_with_a_configuration_is_refused() -> None:
    shell = FakeShell(lambda line, _: done("vrrp_instance x {}") if "cat" in line else done(exit_code=3))

    with pytest.raises(NodeFailed, match="keepalived is configured in /etc/keepalived"):
        keepalived.refuse_other_keepalived(shell, "vm")


def test_failed_installation_names_the_reason_of_apt() -> None:
    failure = done("", "E: Unable to locate package keepalived", 100)
    shell = FakeShell(lambda line, _: failure if " install " in line else done())

    with pytest.raises(NodeFailed, match="Unable to locate package keepalived"):
        keepalived.install(shell, "vm", SteppingClock())


def test_removal_does_not_stop_a_unit_that_this_os_never_had() -> None:
    shell = FakeShell(lambda line, _: done("", "No such file", 1) if " cat " in line else done())

    keepalived.remove(MountedShell(shell))

    assert not any("stop" in command for command in shell.commands)


def test_check_waits_for_flannel_only_if_the_cluster_has_it() -> None:
    instance = keepalived.Instance(VIP, 50, "eth0", "/srv/k3s", has_flannel=False, node_name="vm")

    assert "check-vip.sh '/srv/k3s' no-flannel vm " in keepalived.render_config(instance)
    assert "check-vip.sh '/srv/k3s' flannel vm " in keepalived.render_config(instance._replace(has_flannel=True))


def test_check_outlasts_an_election_and_has_a_path_that_newer_keepalived_accepts() -> None:
    config = keepalived.render_config(keepalived.Instance(VIP, 50, "eth0", "/k3s", has_flannel=True, node_name="vm"))
    settings = dict(line.strip().partition(" ")[::2] for line in config.splitlines())

    assert int(settings["interval"]) * (int(settings["fall"]) - 1) > 20
    assert settings["script"].startswith('"/usr/bin/')


@pytest.mark.parametrize(
    ("answers", "exit_code", "penalty"),
    [
        pytest.param({}, 0, "0", id="in service"),
        pytest.param({"NODE": '{"unschedulable": true}'}, 0, "10", id="cordoned"),
        pytest.param({"PODS": '{"items": []}'}, 0, "20", id="no ServiceLB"),
        pytest.param({"NODE": '{"unschedulable":true}', "PODS": '{"ready":false}'}, 0, "30", id="both"),
        pytest.param({"NODE": ""}, 0, "as before", id="node unknown"),
        pytest.param({"PODS": ""}, 0, "as before", id="pods unknown"),
        pytest.param({"READY": ""}, 1, "as before", id="not ready"),
    ],
)
def test_check_fails_without_the_api_and_otherwise_writes_a_penalty(tmp_path, answers, exit_code, penalty) -> None:
    (tmp_path / "server/tls").mkdir(parents=True)
    file = tmp_path / "penalty"
    file.write_text("as before")
    curl = """curl() {
        case "$*" in */readyz) echo "$READY" ;; *nodes/vm*) echo "$NODE" ;; *nodeName=vm) echo "$PODS" ;; esac | grep .
    }
    """
    env = {"PATH": os.defpath, "READY": "ok", "NODE": '{"f:unschedulable": {}}', "PODS": '{"ready": true}'} | answers
    command = ["sh", "-c", curl + read_file("check-vip.sh"), "sh", tmp_path, "no-flannel", "vm", file]

    result = subprocess.run(command, env=env, check=False)

    assert (result.returncode, file.read_text().strip()) == (exit_code, penalty)


def test_keepalived_that_keeps_restarting_is_an_error() -> None:
    with pytest.raises(NodeFailed, match="does not keep running"):
        keepalived.require_running(answering("activating", exit_code=3), "vm")


@pytest.mark.skipif(sys.platform != "linux", reason="the script needs /sys and GNU sed")
@pytest.mark.parametrize(
    ("configured", "routed", "expected"),
    [
        ("gone18", "eth0", "eth0"),
        ("gone18", "enxbc2411000001", "enxbc2411000001"),
        ("gone18", "", ""),
        ("lo", "eth0", ""),
    ],
    ids=["renamed", "long-name", "no-route", "still-there"],
)
def test_configuration_follows_an_interface_that_was_renamed(tmp_path, configured, routed, expected) -> None:
    instance = keepalived.Instance(VIP, 50, configured, "/srv/k3s", has_flannel=True, node_name="vm")
    config = tmp_path / "keepalived.conf"
    config.write_text(keepalived.render_config(instance))
    route = f"192.0.2.0/24 dev {routed} src 192.0.2.21 metric 100" if routed else ""
    script = f'ip() {{ [ "$6" = {VIP} ] && echo "{route}"; }}\nsync() {{ :; }}\n{read_file("follow-vip-interface.sh")}'

    subprocess.run(["sh", "-c", script, "sh", config], env={"PATH": os.defpath}, check=False)

    assert config.read_text() == keepalived.render_config(instance._replace(interface=expected or configured))
    assert f"{keepalived.FOLLOW_SCRIPT} {keepalived.CONFIG_FILE}\n" in read_file(keepalived.UNIT)


def test_advertisement_is_parsed_and_a_short_packet_is_ignored() -> None:
    assert listen_vrrp.parse(PACKET) == ("192.0.2.9", 51, ("192.0.2.53",))
    assert listen_vrrp.parse(PACKET[:24]) is None


@pytest.mark.parametrize(("duration_s", "count"), [(0, 1), (3600, 2)])
def test_listening_ends_at_the_deadline_on_a_busy_or_silent_network(monkeypatch, duration_s: int, count: int) -> None:
    monkeypatch.setattr(socket, "socket", lambda *_: Mock(recv=Mock(side_effect=[PACKET, PACKET, TimeoutError])))

    assert list(listen_vrrp.receive("192.0.2.21", duration_s)) == [PACKET] * count


def test_listener_prints_each_router_once(monkeypatch, capsys) -> None:
    packets = [PACKET, PACKET[:24], PACKET, TimeoutError]
    monkeypatch.setattr(socket, "socket", lambda *_: Mock(recv=Mock(side_effect=packets)))
    monkeypatch.setattr(sys, "argv", ["listen_vrrp.py", "192.0.2.21", "3600"])

    runpy.run_path(listen_vrrp.__file__, run_name="__main__")

    assert json.loads(capsys.readouterr().out) == [["192.0.2.9", 51, ["192.0.2.53"]]]
