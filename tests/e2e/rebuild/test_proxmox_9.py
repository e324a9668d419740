"""The upgrade to Proxmox VE 9 changes the name of the data disk inside the VMs."""

from __future__ import annotations

import re
from collections.abc import Sequence

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.proxmox_9 import (
    ON_8,
    as_made_by_1_0_0,
    files_that_name_the_disk,
    identities,
    restart,
)
from support.scenarios.world import ALL_MEMBERS, address_of, k3s, ready_members, system_disk, vm_on

VMS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")


def reset_on_proxmox_8(lab: Lab, seed: str = "healthy") -> None:
    """Start from a seed whose VMs have booted on Proxmox VE 8."""
    lab.reset(seed)
    members = ready_members(lab)
    lab.fault("hosts-upgraded", to="8.4")
    restart(lab, *VMS)
    lab.shell("pve1", "sleep 60")
    lab.wait_until(lambda: ready_members(lab) == members)


def logins(lab: Lab, since: int) -> list[str]:
    return [one.what for one in lab.requests[since:] if one.node in VMS]


@over_api_and_ssh
def test_vms_of_1_0_0_are_prepared_for_the_upgrade_by_the_next_run(lab: Lab, homelab: Homelab, via: str) -> None:
    reset_on_proxmox_8(lab)
    lab.shell(VMS[0], "echo '#share /mnt nfs ro 0 0' >> /etc/fstab")
    as_made_by_1_0_0(lab, *VMS)
    before, began = identities(lab), len(lab.requests)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    for name in VMS:
        fstab, script = files_that_name_the_disk(lab, name)
        assert ON_8 not in fstab + script
        assert fstab.count(" /var/lib/homelab/data ext4 ") == 1
        assert f"{name} now mounts its data disk by UUID" in run.err
        assert " restart " not in " ".join(logins(lab, began))
    assert "#share /mnt nfs ro 0 0" in files_that_name_the_disk(lab, VMS[0])[0]
    began = len(lab.requests)
    assert homelab("--via", via).exit_code == 0
    assert logins(lab, began) == []

    lab.fault("hosts-upgraded")
    restart(lab, *VMS)
    lab.wait_until(lambda: ready_members(lab) == ALL_MEMBERS)
    assert identities(lab) == before


def has_given_up(lab: Lab, name: str) -> bool:
    """Return whether systemd has stopped waiting for the data disk. It does not start k3s before then."""
    return "Dependency failed for" in lab.shell(name, "journalctl -u k3s -o cat")


@pytest.mark.parametrize(
    ("via", "is_long_ago", "options"),
    [("api", True, ("--cron",)), ("ssh", False, ())],
    ids=["scheduled-long-after", "manual-right-after"],
)
def test_one_run_restores_a_cluster_that_the_upgrade_took_down(
    lab: Lab, homelab: Homelab, via: str, is_long_ago: bool, options: Sequence[str]
) -> None:
    reset_on_proxmox_8(lab, "self-founded")
    assert homelab().exit_code == 0
    as_made_by_1_0_0(lab, *VMS)
    before, server = identities(lab), address_of(lab, "pve1")
    lab.fault("hosts-upgraded")
    restart(lab, *VMS)
    lab.shell("pve1", "sleep 60")
    if is_long_ago:
        lab.wait_until(lambda: all(has_given_up(lab, name) for name in VMS), timeout_s=600)
    assert any(has_given_up(lab, name) for name in VMS) == is_long_ago
    assert "its data disk is not mounted" in homelab("doctor", K3S_EXISTING_NODE_IP=server).out

    run = homelab("--via", via, *options, BACKUP_DIR="off", K3S_EXISTING_NODE_IP=server)

    assert run.exit_code == 0, run.text
    assert (identities(lab), ready_members(lab)) == (before, set(VMS))
    assert ") rebuilt (" not in run.text
    for name in VMS:
        assert f"{name} is running k3s again; k3s had not started at boot" in run.text
    assert k3s(lab)["lost_writes"] == []
    restart(lab, *VMS)
    lab.wait_until(lambda: ready_members(lab) == set(VMS))


def test_undo_restores_the_os_from_before_the_upgrade(lab: Lab, homelab: Homelab) -> None:
    reset_on_proxmox_8(lab)
    as_made_by_1_0_0(lab, VMS[2])
    old = system_disk(vm_on(lab, "pve3")[1])
    lab.fault("hosts-upgraded")
    assert homelab("--replace", "pve3").exit_code == 0

    run = homelab("undo", "pve3", "--yes")

    assert run.exit_code == 0, run.text
    assert system_disk(vm_on(lab, "pve3")[1]) == old
    assert ON_8 not in "".join(files_that_name_the_disk(lab, VMS[2]))
    restart(lab, VMS[2])
    lab.wait_until(lambda: ready_members(lab) == ALL_MEMBERS)


def test_data_disk_on_another_bus_is_found(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    vmid, vm = vm_on(lab, "pve3")
    volume = vm["config"]["scsi20"].partition(",")[0]
    as_made_by_1_0_0(lab, VMS[2])
    lab.shell("pve3", f"qm shutdown {vmid}; qm set {vmid} --delete scsi20")
    lab.shell("pve3", f"qm set {vmid} --virtio1 {volume},serial=homelab-data; qm start {vmid}; sleep 600")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS


def test_neither_disk_is_used_if_two_claim_to_be_the_data_disk(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve3")
    as_made_by_1_0_0(lab, VMS[2])
    lab.shell("pve3", f"qm shutdown {vmid}; qm set {vmid} --scsi21 vmdata:1,serial=homelab-data; qm start {vmid}")
    lab.shell("pve3", "sleep 600")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "has several data disks: /dev/sdb and /dev/sdc have the serial homelab-data" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {VMS[2]}


def test_scheduled_run_does_not_start_k3s_that_a_user_stopped(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    unit = "k3s-agent" if "agent" in vm_on(lab, "pve3")[1]["config"]["tags"] else "k3s"
    lab.shell(VMS[2], f"systemctl stop {unit}")
    lab.wait_until(lambda: VMS[2] not in ready_members(lab))

    run = homelab("--cron", BACKUP_DIR="off")

    assert f"{unit} is stopped in the VM, so someone may be working on it" in run.text
    assert lab.shell(VMS[2], f"systemctl is-active {unit} || true") == "inactive\n"


def test_vm_that_cannot_be_prepared_is_a_warning(lab: Lab, homelab: Homelab) -> None:
    reset_on_proxmox_8(lab)
    as_made_by_1_0_0(lab, VMS[2])
    lab.shell(VMS[2], "chmod 666 /home/ubuntu/.ssh/authorized_keys")  # sshd then ignores it

    run = homelab()

    assert run.exit_code == 0, run.text
    warning = re.search(r"warning: (.*)", run.err)
    assert warning, run.err
    assert f"k3s on {VMS[2]} may not start on Proxmox VE 9" in warning[1]
    assert "rejected the SSH login from this machine" in warning[1]


def test_data_disk_added_before_a_failed_rebuild_is_not_called_migrated(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped", disks=1)
    lab.fault("on", do="error", command="flock /run/homelab-merge.lock", status=1, text="Input/output error")

    run = homelab()

    assert ("not rebuilt" in run.text, ready_members(lab)) == (True, ALL_MEMBERS), run.text
    assert "Proxmox VE 9" not in run.text
