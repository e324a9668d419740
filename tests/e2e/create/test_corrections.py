"""A first attempt that fails is corrected by editing `.env` and running the same command again."""

from pathlib import Path

import asyncssh
import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, address, ready_members, uuids, vm_on

VLAN = {"NETWORK_IFACES_3": "vmbr0.45"}
IMPATIENT = {**ONLY_PVE3, "VM_START_TIMEOUT": "60"}


def static(lab, number):
    return {"CLOUD_IP_CONFIG_3": f"ip={lab.network.guest(number)}/16,gw={lab.network.gateway}"}


def is_in_vlan(lab):
    return any("tag=45" in vm["config"]["net0"] for vm in lab.snapshot()["vms"].values())


def fail_until(lab, is_corrected, fault="guest-ssh", **options):
    """The emulator has no switch, so a fault stands in for the wrong network."""
    lab.fault(fault, **options)
    lab.on_request(lambda asked: lab.clear_faults() if asked.path.endswith("/start") and is_corrected() else None)


@with_sparse_polling
def test_first_server_that_never_answered_gets_its_corrected_network_size_user_and_key(lab, homelab, tmp_path: Path):
    lab.reset("bare")
    fail_until(lab, lambda: is_in_vlan(lab))
    other_key = tmp_path / "other.pub"
    other_key.write_bytes(b"cert-authority " + asyncssh.generate_private_key("ssh-ed25519").export_public_key())
    wrong = {**static(lab, 77), "VM_MEMORY_3": "3G", "CLOUD_USER": "games", "SSH_PUBKEY_PATH": str(other_key)}
    right = {**static(lab, 78), **VLAN, "VM_MEMORY_3": "4G", "VM_OPTIONS_3": "--searchdomain home.arpa"}

    def create(*words, **settings):
        return homelab("create-cluster", *words, **NO_JOIN, **IMPATIENT, **settings)

    failed = create(**wrong)
    assert failed.exit_code == 3, failed.text
    assert "Check the bridge and VLAN in NETWORK_IFACES_3, and the address and gateway in CLOUD_IP" in failed.err
    disks = uuids(lab)
    config = vm_on(lab, "pve3")[1]["config"]

    assert "bridge vmbr9 is missing" in create(**wrong, NETWORK_IFACES_3="vmbr9").err
    assert "STORAGE_3 is not applied" in create(**wrong, IMG_STORAGE_3="local").out
    assert "vmbr0 -> vmbr0.45" in create("--dry-run", **right).out
    assert vm_on(lab, "pve3")[1]["config"]["net0"] == config["net0"]

    corrected = create(**right)

    assert corrected.exit_code == 0, corrected.text
    assert (ready_members(lab), address(lab, NAME), uuids(lab)) == ({NAME}, lab.network.guest(78), disks)
    config = vm_on(lab, "pve3")[1]["config"]
    assert [str(config[key]) for key in ("memory", "ciuser", "searchdomain")] == ["4096", "ubuntu", "home.arpa"]


@with_sparse_polling
def test_vm_that_could_not_join_keeps_its_files_and_host_key_when_its_network_is_corrected(lab, homelab):
    lab.reset("fresh")
    fail_until(lab, lambda: is_in_vlan(lab), "wall")
    assert homelab(**static(lab, 77), **IMPATIENT).exit_code == 3
    lab.shell(NAME, "echo mine > /root/note")
    host_key = lab.shell(NAME, "cat /etc/ssh/ssh_host_ed25519_key.pub")
    right = {**static(lab, 78), **VLAN, **IMPATIENT}

    homelab("--cron", **right)
    assert not is_in_vlan(lab)
    corrected = homelab(**right)

    assert corrected.exit_code == 0, corrected.text
    assert NAME in ready_members(lab)
    assert lab.shell(NAME, "cat /root/note /etc/ssh/ssh_host_ed25519_key.pub") == f"mine\n{host_key}"
    assert "not applied" not in corrected.text


@with_sparse_polling
@pytest.mark.parametrize("command", [[], ["rebuild", NAME, "--yes"]], ids=["run", "rebuild"])
def test_silent_vm_that_was_finished_without_a_cluster_leaves_the_vlan_that_is_removed(lab, homelab, command):
    lab.reset("bare")
    settings = {**static(lab, 77), **NO_JOIN, **IMPATIENT}
    lab.fault("guest-ssh")
    assert "NETWORK_IFACES_3" in homelab(**settings, **VLAN).err
    assert "homelab-unfinished" not in vm_on(lab, "pve3")[1]["config"]["tags"]
    fail_until(lab, lambda: not is_in_vlan(lab))

    corrected = homelab(*command, **settings)

    assert corrected.exit_code == 0, corrected.text
    assert not is_in_vlan(lab)
    assert "not responding" not in corrected.text
