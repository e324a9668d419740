"""If a new VM's static address is in use, the VM is not created and the message names the holder."""

import pytest

from support.scenarios.world import (
    NAME,
    NO_JOIN,
    ONLY_PVE3,
    address_of,
    change,
    nodes_with_running_vm,
    ready_members,
    until_not_ready,
    uuids,
)


def static(lab, address):
    return {"CLOUD_IP_CONFIG_3": f"ip={address}/16,gw={lab.network.gateway}"}


def of_a_k3s_server(lab):
    return address_of(lab, "pve1"), "the k3s server k3s-vm-pve1"


def of_a_proxmox_node(lab):
    return lab.network.node(2), "the Proxmox host pve2"


def of_a_vm_that_is_off(lab):
    address = lab.network.guest(40)
    lab.shell("pve2", f"qm create 300 --name nas --ipconfig0 ip={address}/16,gw={lab.network.gateway}")
    return address, "VM nas (vmid=300) on pve2"


def of_a_machine_on_the_network(lab):
    address = lab.network.guest(40)
    lab.fault("neighbour", address=address, mac="02:00:00:00:00:07", state="REACHABLE")
    return address, "another machine on the network (02:00:00:00:00:07)"


HOLDERS = [of_a_k3s_server, of_a_proxmox_node, of_a_vm_that_is_off, of_a_machine_on_the_network]


@pytest.mark.parametrize("somebody", HOLDERS)
def test_no_vm_is_created_with_the_address(homelab, lab, via, somebody):
    lab.reset("healthy", without="pve3")
    address, holder = somebody(lab)
    before, written = lab.snapshot(), len(lab.writes)
    only_pve2_is_left_out = {"NODE_2": None, "STORAGE_2": None, "IMG_STORAGE_2": None, "PVE_IPS": lab.network.node(1)}

    for arguments, exit_code in (((), 3), (("--dry-run",), 3), (("doctor",), 1)):
        run = homelab(*arguments, "--via", via, **static(lab, address), **only_pve2_is_left_out)
        assert run.exit_code == exit_code, run.text
        assert f"the address of VM k3s-vm-pve3 is already in use: {holder} has {address}" in run.text
        assert "Set CLOUD_IP_CONFIG_3 to a free address" in run.text

    assert lab.snapshot()["vms"] == before["vms"]
    assert len(lab.writes) == written


def test_api_only_run_identifies_the_address_holder_through_the_guest_agent(homelab, lab):
    lab.reset("healthy", without="pve3")
    address = address_of(lab, "pve1")
    lab.fault("ssh-refused")

    run = homelab("--via", "api", **static(lab, address), **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert f"VM k3s-vm-pve1 (vmid=100) on pve1 has {address}" in run.err
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]


def test_vm_keeps_its_static_address_when_it_is_rebuilt_and_when_it_is_deleted_and_created_again(homelab, lab, via):
    settings = {**static(lab, lab.network.guest(40)), **ONLY_PVE3}
    assert homelab("--via", via, **settings).exit_code == 0
    assert homelab("doctor", "--via", via, **settings).exit_code == 0
    before = uuids(lab)

    run = homelab("--via", via, "--replace", "pve3", **settings)

    assert run.exit_code == 0, run.text
    assert uuids(lab) != before
    assert address_of(lab, "pve3") == lab.network.guest(40)
    assert ready_members(lab) == {"k3s-server", NAME}

    lab.shell("pve3", "qm stop 100 && qm destroy 100")
    until_not_ready(lab, NAME)
    created = homelab("--via", via, **settings)

    assert created.exit_code == 0, created.text
    assert address_of(lab, "pve3") == lab.network.guest(40)


def test_vm_that_does_not_start_is_not_rebuilt_if_its_address_is_taken(homelab, lab):
    """If a start after a power cut fails, nothing is deleted for a rebuild that could not succeed."""
    lab.reset("power-cut")
    address, _ = of_a_machine_on_the_network(lab)
    change(lab, 102, ipconfig0=f"ip={address}/16")
    lab.fault("task-fails", kind="qmstart", node="pve3")
    before = uuids(lab)

    run = homelab(**static(lab, address), **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert uuids(lab) == before
    assert "Give that device another address" in homelab("doctor", **static(lab, address), **NO_JOIN).text
