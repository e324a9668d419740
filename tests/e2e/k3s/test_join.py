"""The first steps of a join: reaching the VM and waiting for its first boot."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Action, Arrival, Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, with_two_disks_and_one
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    change,
    nodes_with_running_vm,
    ready_members,
    take_out,
    uuids,
    voters,
)


def static(lab: Lab, number: int = 77) -> dict[str, str]:
    return {"CLOUD_IP_CONFIG_3": f"ip={lab.network.guest(number)}/16,gw={lab.network.guest(254)}"}


def made_with(lab, number):
    """Change the settings that the VM appears to have been created with, but not its real address."""
    settings = static(lab, number)
    change(lab, 102, ipconfig0=settings["CLOUD_IP_CONFIG_3"])
    return settings


# --- reaching the VM ---------------------------------------------------------------------------------------------


def test_static_vm_joins_without_a_guest_agent_and_its_new_host_key_is_reported_once(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.fault("agent-missing")

    run = homelab("--via", via, **ONLY_PVE3, **static(lab))

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert run.err.count(f"learned the SSH host key of {NAME} at ubuntu@{lab.network.guest(77)}") == 1
    assert lab.snapshot()["vms"][100]["config"]["ipconfig0"].startswith(f"ip={lab.network.guest(77)}/16")


def test_vm_that_never_answers_is_reported_within_bounded_time_and_left_as_it_is(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str
) -> None:
    lab.fault("stuck-boot")
    began = shared_clock.now()

    run = homelab("--via", via, VM_START_TIMEOUT="30", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"VM {NAME} (vmid=100) is running but not responding" in run.err
    assert "its address is unknown, timed out after 2" in run.err
    assert "SSH to fe80::" in run.err
    assert "run this on pve3:" in run.err
    assert "qm terminal 100" in run.err
    assert f"poetry run python -m homelab.main --env {homelab.home}/lab.env rebuild {NAME}" in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert shared_clock.now() - began < 600


@pytest.mark.core
def test_existing_vm_with_an_unverified_host_key_is_not_logged_in_to(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy", disks=1)
    take_out(lab, NAME)
    lab.fault("agent-missing")

    run = homelab("--via", via, **made_with(lab, 3))

    assert run.exit_code == 3, run.text
    assert f"VM {NAME} (vmid=102): cannot verify its SSH host key" in run.err
    assert "Install and start qemu-guest-agent in the VM" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {NAME}


def test_address_of_another_vm_is_noticed_by_its_host_key(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    take_out(lab, NAME)

    run = homelab(**made_with(lab, 1))

    assert run.exit_code == 3, run.text
    assert "is pinned" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {NAME}


def test_address_added_to_env_after_creation_is_reported_as_pending(lab, homelab):
    lab.reset("healthy")
    take_out(lab, NAME)

    run = homelab(**static(lab, 99))

    assert run.exit_code == 0, run.text
    assert f"CLOUD_IP_CONFIG_3 is not applied to {NAME} yet: change the address from DHCP to" in run.out
    assert ready_members(lab) == ALL_MEMBERS


@with_two_disks_and_one
def test_disk_can_grow_in_place_to_the_size_in_env(lab, homelab, disks):
    lab.reset("healthy", disks=disks)

    run = homelab(VM_DISK_SIZE="300G")

    assert "VM_DISK_SIZE_3 is not applied" in run.out
    if disks == 1:
        lab.shell("pve3", re.search(r"To grow the disk, run on pve3:\s+(qm resize .*)", run.out)[1])
    else:
        homelab.at_terminal("y\n", "run", NAME, VM_DISK_SIZE="300G")
    assert "VM_DISK_SIZE_3" not in homelab(VM_DISK_SIZE="300G").out


def test_silent_static_address_is_reported_as_running_but_not_responding(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    take_out(lab, NAME)

    run = homelab(VM_START_TIMEOUT="10", **made_with(lab, 99))

    assert run.exit_code == 3, run.text
    assert f"VM {NAME} (vmid=102) is running but not responding: SSH is not responding" in run.err
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


def test_connection_dropped_during_boot_is_reopened(lab: Lab, homelab: Homelab, via: str) -> None:
    for command in ("ip -j address", "cloud-init status"):
        lab.fault("on", do="ssh-drop", command=command, node=NAME, times=1)

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}


# --- the first boot ----------------------------------------------------------------------------------------------


def refuse_role_tag(arrival: Arrival) -> Action | None:
    """Make Proxmox reject the role tag."""
    has_tag = arrival.method == "PUT" and "homelab-agent" in arrival.params.get("tags", "")
    return Action("answer", 500, "VM is locked (backup)") if has_tag else None


def test_failed_first_boot_is_reported_and_the_vm_not_joined(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("cloud-init", how="error")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"VM {NAME}: cloud-init failed" in run.err
    assert "Runparts: 1 failures" in run.err
    assert "cloud-init status --long" in run.err
    assert ready_members(lab) == {"k3s-server"}


def test_server_role_passes_to_a_waiting_node_after_a_failed_first_boot(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("cloud-init", how="error", machine="k3s-vm-pve1")
    lab.fault("on", do="error", command="ip -j address", node=NAME, times=25)

    run = homelab("--via", via, VM_START_TIMEOUT="900")

    assert run.exit_code == 3, run.text
    assert "VM k3s-vm-pve1: cloud-init failed" in run.err
    assert voters(lab) == ["k3s-server", "k3s-vm-pve2", NAME], run.text
    assert "two voting servers" not in run.text


def test_first_boot_with_recoverable_errors_joins_with_a_note(lab: Lab, homelab: Homelab) -> None:
    lab.fault("cloud-init", how="degraded")

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert f"VM {NAME}: cloud-init finished with errors" in run.out


def test_interrupted_first_boot_completes_at_the_next_start(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("stuck-boot")
    homelab("--via", via, VM_START_TIMEOUT="30", **ONLY_PVE3)
    lab.clear_faults()
    lab.shell("pve3", "qm stop 100")
    before = uuids(lab)

    run = homelab("--via", via, STOPPED_VM="start", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert ready_members(lab) == {"k3s-server", NAME}


def test_vm_joins_even_if_its_tags_cannot_be_written(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    lab.on_request(refuse_role_tag)

    run = homelab("--via", "api", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    assert f"{NAME} joined cluster as agent" in run.out
    refused = "PUT /nodes/pve3/qemu/100/config: VM is locked (backup)"
    assert f"VM {NAME} has joined, but could not be tagged with its role: {refused}" in run.out


def test_vms_do_not_wait_long_for_a_server_that_does_not_exist(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("unjoined")
    nowhere = lab.shell("k3s-server", "hostname -I").split()[0].rpartition(".")[0] + ".99"
    homelab(K3S_EXISTING_NODE_IP=nowhere, NODE_ENABLED_1="0")
    began = shared_clock.now()

    run = homelab(K3S_EXISTING_NODE_IP=nowhere, NODE_ENABLED_1="0")

    assert (run.exit_code, "is not joined" in run.out) == (3, True), run.text
    assert shared_clock.now() - began < 90
