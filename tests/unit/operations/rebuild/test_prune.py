"""What `prune` does about VMs that it cannot read, or that change while it asks."""

import pytest

from homelab.errors import ExitCode
from homelab.model import GIB, PreviousOs, VolumeRow
from homelab.operations.rebuild import prune
from unit.operations.worlds import NO_ANSWER, World, numbered_vm, with_notes
from unit.proxmox_reads import NOW

OLD = PreviousOs("local-zfs:vm-107-disk-1", "16G", NOW - 3600)
REBUILT = with_notes(numbered_vm(1, {"unused0": OLD.volume}), replaced_systems=(OLD,))


@pytest.fixture
def world(request):
    world = World(request, prune)
    world.pve.vms = [REBUILT]
    world.pve.volumes = [VolumeRow(OLD.volume, "images", 16 * GIB, 107, changed_at=NOW - 7200)]
    return world


def run_prune(context, *, allows_data_loss=True):
    return prune.prune_old_disks(context, allows_data_loss=allows_data_loss, assume_yes=context.report.ask is None)


def has_old_disk(world):
    return OLD.volume in world.pve.vms[0].config.unused_volumes


@pytest.mark.parametrize("allows_data_loss", [False, True])
def test_disk_with_unknown_contents_is_deleted_only_with_consent(world, allows_data_loss):
    assert run_prune(world.context(), allows_data_loss=allows_data_loss) == ExitCode.OK

    assert has_old_disk(world) is not allows_data_loss
    assert "may hold the only copy of some files, and this machine has no list of them" in world.read_output()


def test_block_without_a_vm_is_no_failure(world):
    world.pve.vms = []

    assert run_prune(world.context()) == ExitCode.OK

    assert "There are no old OS disks." in world.read_output()


@pytest.mark.parametrize("read", ["vm_status", "snapshot_volumes"])
def test_vm_that_cannot_be_checked_is_a_failure_and_not_said_to_have_no_old_disks(world, read):
    world.pve.failing = {read: NO_ANSWER}

    assert run_prune(world.context()) == ExitCode.PARTLY

    output = world.read_output()
    assert "cannot check the old OS disks of k3s-vm-pve1" in output
    assert "no old OS disks" not in output
    assert has_old_disk(world)


def test_failed_deletion_is_reported_and_not_counted(world):
    world.pve.failing = {"set_vm": NO_ANSWER}

    assert run_prune(world.context()) == ExitCode.PARTLY

    output = world.read_output()
    assert "cannot delete the old OS disks of VM k3s-vm-pve1" in output
    assert "Deleted 0 of 1 old OS disk." in output
    assert "has changed in the meantime" not in output


def test_disk_is_kept_if_its_vm_is_protected_while_the_prompt_is_open(world):
    def protect_and_agree(_prompt):
        world.pve.set_vm("pve1", 107, {"protection": "1"})
        return "y"

    assert run_prune(world.context(ask=protect_and_agree)) == ExitCode.OK

    output = world.read_output()
    assert f"{OLD.volume} was not deleted, because VM k3s-vm-pve1 (vmid=107) has changed in the meantime" in output
    assert f"Deleted {OLD.volume}" not in output
    assert has_old_disk(world)
