"""A VM's disk is missing, possibly only because its storage is not mounted."""

import re

import pytest

from support.scenarios.harness import WIRES
from support.scenarios.world import (
    ALL_MEMBERS,
    nodes_with_running_vm,
    power_off,
    ready_members,
    system_disk,
    uuids,
    vm_on,
)

DISKS = "/mnt/pve/vmdata/images/102"
MISSING = "it has disks (scsi0, scsi20) on storage vmdata, which no longer has them"
THIN_DISK = "local-lvm:vm-100-disk-0"
"""Its name is free again once it is lost, and the next new disk gets it."""


@pytest.mark.parametrize("seed", ["stopped", "power-cut"])
def test_vm_stays_until_its_storage_is_mounted_again(lab, homelab, via, seed):
    lab.reset(seed)
    lab.shell("pve3", f"mv {DISKS} /root/unmounted")
    before = uuids(lab)

    for _ in range(2):
        run = homelab("--via", via)

        assert run.exit_code == 3, run.text
        assert f"cannot start VM k3s-vm-pve3 (vmid=102): {MISSING}; volume 'vmdata:102/vm-102-" in run.err
        assert "Check that the storage is mounted on pve3" in run.err
        assert uuids(lab) == before

    lab.shell("pve3", f"rm -r {DISKS}; mv /root/unmounted {DISKS}")
    homelab("--via", via)
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert uuids(lab) == before or seed == "stopped"


@pytest.mark.parametrize(
    ("seed", "disks", "node", "loss"),
    [
        ("stopped", 1, "pve3", f"rm -r {DISKS}"),
        ("stopped-server", 2, "pve1", f"pvesm free {THIN_DISK}"),
    ],
    ids=["directory", "lvm-thin"],
)
def test_vm_whose_disk_is_lost_twice_is_rebuilt_each_time_on_request(lab, homelab, seed, disks, node, loss):
    lab.reset(seed, disks=disks)

    for via in WIRES:
        volume = system_disk(vm_on(lab, node)[1])
        power_off(lab, node)
        lab.shell(node, loss)

        run = homelab("--via", via, "--force-replace", node)

        assert run.exit_code == 0, run.text
        assert f"although its disk is missing from its storage ({volume})" in run.out
        assert "To go back to the previous OS" not in run.text
        assert ready_members(lab) == ALL_MEMBERS

    vmid, running = vm_on(lab, node)
    undo = homelab("undo", node, "--yes")
    assert f"(vmid={vmid}): it has no previous OS disk" in undo.err
    assert vm_on(lab, node)[1] == running


def test_vm_that_has_lost_both_disks_stays_as_it_is_until_a_user_gives_up_its_data(lab, homelab):
    lab.reset("healthy")
    assert homelab().exit_code == 0
    power_off(lab, "pve3")
    lab.shell("pve3", f"rm -r {DISKS}")
    before = vm_on(lab, "pve3")

    refused = homelab("--force-replace", "pve3")

    assert (refused.exit_code, vm_on(lab, "pve3")) == (3, before), refused.text
    assert "If the disks are gone for good, run" in refused.err
    (move,) = re.findall(r"root@\S+ (mv .*)", homelab("recover", "--dry-run").out)
    lab.shell("pve3", move)
    run = homelab("run", "k3s-vm-pve3")
    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert homelab().exit_code == 0
    assert "serial=homelab-data" in vm_on(lab, "pve3")[1]["config"]["scsi20"]


def test_vm_whose_owner_detaches_its_lost_data_disk_is_rebuilt_and_accepted_by_later_runs(lab, homelab):
    lab.reset("stopped")
    lab.shell("pve3", f"rm -r {DISKS}; qm set 102 --delete scsi20")

    run = homelab("--force-replace", "pve3")

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert homelab().exit_code == 0
