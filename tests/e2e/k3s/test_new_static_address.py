"""A VM gets another static address, from `.env` or in Proxmox."""

import re

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.on_real_linux import succeeds
from support.scenarios.world import NAME, ONLY_PVE3, address, all_ready, trusting, uuids

SERVER = "k3s-vm-pve1"


def static(lab, number):
    return f"ip={lab.network.guest(number)}/16,gw={lab.network.gateway}"


def list_nodes(lab):
    return lab.shell(SERVER, "k3s kubectl get nodes -o wide")


@pytest.fixture
def env(lab, homelab):
    """The settings of a cluster with one server and one agent."""
    lab.reset("bare")
    trusting(homelab.home)
    settings = {"CLOUD_IP_CONFIG_1": static(lab, 150), "NODE_ENABLED_2": "0", "SSH_KNOWN_HOSTS": None}
    succeeds(homelab, "create-cluster", K3S_EXISTING_NODE_IP=None, **settings)
    return {**settings, "K3S_EXISTING_NODE_IP": lab.network.guest(150)}


def test_agent_gets_a_free_address_by_a_restart(lab, homelab):
    lab.reset("healthy")
    succeeds(homelab, **ONLY_PVE3)
    systems = uuids(lab)
    taken = f"ip={address(lab, SERVER)}/16,gw={lab.network.gateway}"
    assert "already in use" in homelab("--yes", CLOUD_IP_CONFIG_3=taken, **ONLY_PVE3).err

    succeeds(homelab, "--yes", CLOUD_IP_CONFIG_3=static(lab, 151), **ONLY_PVE3)

    assert (address(lab, NAME), all_ready(lab), uuids(lab)) == (lab.network.guest(151), True, systems)


def test_printed_procedure_moves_the_only_server_and_its_agent(lab, homelab, shared_clock, env):
    systems = uuids(lab)
    env["CLOUD_IP_CONFIG_1"] = static(lab, 151)
    env["CLOUD_IP_CONFIG_3"] = static(lab, 152)
    advice = homelab("status", **env).out
    assert ".env rebuild " not in advice
    assert "CLOUD_IP_CONFIG_1 changes its address" in homelab("--replace", SERVER, **env).err

    succeeds(homelab, "backup", **env)
    for machine, program in (("pve1", r"qm \w+ 100"), ("pve3", r"qm \w+ 101"), (SERVER, "sudo |echo |sleep ")):
        for line in re.findall(rf"^ +((?:{program}).*)", advice, re.MULTILINE):
            lab.shell(machine, line)
        shared_clock.advance(120)
    (env["K3S_EXISTING_NODE_IP"],) = re.findall(r"Set K3S_EXISTING_NODE_IP to (\S+)", advice)
    for words in ([], ["kubeconfig"], ["status"]):
        succeeds(homelab, *words, **env)
    shared_clock.advance(60)  # the cloud controller updates the agent's Node

    assert lab.network.guest(151) in list_nodes(lab)
    assert lab.network.guest(152) in list_nodes(lab)
    assert (all_ready(lab), uuids(lab)) == (True, systems)
    assert "disable-network-policy" not in lab.shell(SERVER, "grep -r . /etc/rancher/k3s")


def test_server_whose_address_was_changed_in_proxmox_returns_by_the_advised_restart(lab, homelab, shared_clock, env):
    lab.shell("pve1", f"qm stop 100; qm set 100 --ipconfig0 {static(lab, 151)}; qm start 100")
    shared_clock.advance(600)

    run = homelab(**env)

    assert "CLOUD_IP_CONFIG_1" in run.err
    assert "router" not in run.text, run.text
    assert f"restart {SERVER}" in run.err
    succeeds(homelab, "restart", SERVER, **env)
    assert lab.network.guest(150) in list_nodes(lab)


@with_sparse_polling
def test_three_moved_servers_return_one_by_one_although_the_first_finds_no_quorum(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=3)
    succeeds(homelab)
    env = {}
    for number, vmid in enumerate((100, 101, 102), start=1):
        env[f"CLOUD_IP_CONFIG_{number}"] = f"ip={address(lab, f'k3s-vm-pve{number}')}/16,gw={lab.network.gateway}"
        lab.shell(f"pve{number}", f"qm stop {vmid}; qm set {vmid} --ipconfig0 {static(lab, vmid)}; qm start {vmid}")
    shared_clock.advance(600)

    for host in ("pve1", "pve2", "pve3"):
        succeeds(homelab, "restart", host, **env)

    lab.wait_until(lambda: all_ready(lab))
