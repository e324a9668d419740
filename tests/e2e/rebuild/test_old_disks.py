"""With KEEP_OLD_DISK_DAYS, a run deletes the old OS disks that are no longer needed."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.world import ALL_MEMBERS, ready_members, vm_on

MONTH_S = 31 * 86_400
LIMITED = {"KEEP_OLD_DISK_DAYS": "30"}
ON_LVM, ON_ZFS, IN_FILES = "pve1", "pve2", "pve3"


def config(lab: Lab, node: str) -> dict[str, str]:
    (vm,) = (vm for vm in lab.snapshot()["vms"].values() if vm["config"]["name"] == f"k3s-vm-{node}")
    return vm["config"]


def kept(lab: Lab, node: str) -> set[str]:
    """The disks that the node's VM has, but does not use."""
    return {text for key, text in config(lab, node).items() if key.startswith("unused")}


def rebuild(lab: Lab, homelab: Homelab, *nodes: str) -> list[str]:
    """Rebuild the VMs on these nodes of a healthy cluster, and return their old OS disks."""
    lab.reset("healthy", datastore="sqlite")
    run = homelab("renew", *nodes)
    assert run.exit_code == 0, run.text
    return [disk for node in nodes for disk in kept(lab, node)]


@pytest.mark.parametrize(("via", "node"), [("api", ON_LVM), ("api", ON_ZFS), ("ssh", ON_ZFS), ("ssh", IN_FILES)])
def test_old_os_disk_is_deleted_when_it_expires(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str, node: str
) -> None:
    (disk,) = rebuild(lab, homelab, node)
    assert "0 changed" in homelab("--via", via, **LIMITED).out
    shared_clock.advance(MONTH_S)
    there = lab.snapshot()

    assert "0 changed" in homelab("--via", via).out
    planned, status = homelab("plan", "--via", via, **LIMITED), homelab("status", "--via", via, **LIMITED)
    assert lab.snapshot() == there
    run = homelab("--via", via, **LIMITED)

    assert (planned.exit_code, run.exit_code) == (0, 0), run.text
    assert (disk in planned.out, disk in run.out, kept(lab, node)) == (True, True, set())
    assert f"{node}: a run would remove the old OS disk {disk}" in status.out
    assert disk not in config(lab, node)["description"]
    assert ready_members(lab) == ALL_MEMBERS
    assert "0 changed" in homelab("--via", via, **LIMITED).out


@pytest.mark.core
def test_disk_with_files_that_were_too_large_to_preserve_is_kept(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    lab.fault("pod-data", machine=f"k3s-vm-{IN_FILES}", gib=0.6)
    lab.shell(f"k3s-vm-{IN_FILES}", "cp /var/lib/rancher/k3s/storage/*/data /home/ubuntu/film")
    assert ": /home/ubuntu/film (the limit" in homelab("--replace", IN_FILES).out
    with_film = kept(lab, IN_FILES)
    assert homelab("--replace", IN_FILES).exit_code == 0
    shared_clock.advance(MONTH_S)

    run = homelab(**LIMITED)

    assert (run.exit_code, "deleted" in run.out, kept(lab, IN_FILES)) == (0, True, with_film), run.text


def test_new_disk_with_the_name_of_the_old_one_is_kept(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> None:
    old_disks = rebuild(lab, homelab, ON_LVM, ON_ZFS)
    for node, old in zip((ON_LVM, ON_ZFS), old_disks, strict=True):
        vmid, vm = vm_on(lab, node)
        (key,) = (key for key, text in vm["config"].items() if text == old)
        size = re.search(r"size=(\d+)G", vm["config"]["scsi0"])
        for setting in (f"--delete {key}", f"--scsi9 {old.partition(':')[0]}:{size and size[1]}", "--delete scsi9"):
            lab.shell(node, f"qm set {vmid} {setting}")
        assert kept(lab, node) == {old}
    shared_clock.advance(MONTH_S)

    run = homelab(**LIMITED)

    assert run.exit_code == 0, run.text
    assert [*kept(lab, ON_LVM), *kept(lab, ON_ZFS)] == old_disks


def test_old_disk_that_was_attached_again_is_kept(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> None:
    """On pve1 the VM itself has used it for a while; the one on pve3 is in another VM."""
    own, lent = rebuild(lab, homelab, ON_LVM, IN_FILES)
    vmid, _ = vm_on(lab, ON_LVM)
    lab.shell(ON_LVM, f"qm set {vmid} --scsi9 {own}")
    lab.shell(IN_FILES, f"qm create 900 --name other --scsi1 {lent}")
    assert homelab(**LIMITED).exit_code == 0
    lab.shell(ON_LVM, f"qm set {vmid} --delete scsi9")
    shared_clock.advance(MONTH_S)

    run = homelab(**LIMITED)

    assert (run.exit_code, kept(lab, ON_LVM), kept(lab, IN_FILES)) == (0, {own}, {lent}), run.text


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_disk_of_the_owner_that_takes_the_name_of_a_deleted_one_is_not_pruned(
    lab: Lab, homelab: Homelab, is_running: bool
) -> None:
    lab.reset("healthy", datastore="sqlite")
    lab.shell("k3s-vm-pve2", "echo mine > /etc/mine.conf")
    assert homelab("rebuild", ON_ZFS, "--yes").exit_code == 0
    (old,) = kept(lab, ON_ZFS)
    vmid = vm_on(lab, ON_ZFS)[0]
    size_gib = config(lab, ON_ZFS)["scsi0"].rpartition("size=")[2].removesuffix("G")
    if not is_running:
        assert homelab("stop", ON_ZFS, "--yes").exit_code == 0
    lab.shell(ON_ZFS, f"qm set {vmid} --delete unused0")
    homelab("--cron")
    lab.shell(ON_ZFS, f"qm set {vmid} --scsi1 {old.partition(':')[0]}:{size_gib}; qm set {vmid} --delete scsi1")
    assert kept(lab, ON_ZFS) == {old}

    run = homelab("prune", "--allow-data-loss", "--yes")

    assert (run.exit_code, kept(lab, ON_ZFS)) == (0, {old}), run.text
