"""Renewing a VM with one disk copies its k3s data first, but only if the rebuild can follow."""

import pytest

from support.scenarios.world import change

VM = "k3s-vm-pve1"


@pytest.fixture(autouse=True)
def with_volumes(lab):
    lab.reset("healthy", disks=1)
    lab.fault("pod-data", machine=VM, gib=9)
    lab.shell("pve1", "qm create 500 --name nas --scsi0 local-lvm:320")


def volumes(lab):
    return lab.snapshot()["volumes"]


def others_take(lab, gib):
    """Use up part of the 340 GiB thin pool on pve1."""
    lab.fault("disks-filled", vmid=500, gib=gib)


@pytest.mark.parametrize(("gib", "full", "to_free"), [(307, "97%", 58), (255, "81%", 6)])
def test_nothing_is_copied_into_a_thin_pool_that_has_no_room_for_both_steps(lab, homelab, gib, full, to_free):
    others_take(lab, gib)
    before = volumes(lab)

    plan, run = homelab("plan", "renew", "pve1"), homelab("renew", "pve1")

    assert (run.exit_code, volumes(lab)) == (3, before), run.text
    for said in (plan.out, run.err):
        assert f"local-lvm would be {full} full: the rebuild adds a copy of the k3s data and a new OS disk" in said
        assert f"Free {to_free} GiB on it, or set IMG_STORAGE_1 to another storage" in said


def test_vm_is_renewed_once_space_is_freed_and_its_old_disk_is_named_next_time(lab, homelab):
    others_take(lab, 255 - 6)
    run = homelab("renew", "pve1")
    assert run.exit_code == 0, run.text

    others_take(lab, 260)

    assert "The VM does not use local-lvm:vm-100-disk-0. " in homelab("plan", "renew", "pve1").out


def test_nothing_is_copied_for_a_new_os_that_would_not_start(lab, homelab):
    change(lab, 100, balloon="8192")
    before = volumes(lab)

    run = homelab("renew", "pve1", VM_MEMORY_1="4096")

    assert (run.exit_code, volumes(lab)) == (3, before), run.text
    assert "its minimum memory is higher (balloon: 8192)" in run.err
