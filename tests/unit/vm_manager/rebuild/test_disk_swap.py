"""The refusals of a disk swap, and which disks its rollback deletes."""

import pytest

from homelab.errors import NodeFailed
from homelab.model import Action
from homelab.state.journal import record_detached_disk
from homelab.vm_manager.rebuild.disk_swap import DiskSwapper, SystemDisk
from unit.builders import vm
from unit.contexts import context
from unit.vm_manager.one_vm import NEW_OS, OLD_OS, REBUILD, SWAPPED, OneVm, fake_k3s, noted, plan_for


def test_vm_that_boots_from_no_disk_is_not_rebuilt():
    found = vm({"boot": "order=net0"})
    pve = OneVm(found)
    swapper = DiskSwapper(context(pve), fake_k3s())

    with pytest.raises(NodeFailed, match=r"its boot order contains no disk \(order=net0\)"):
        swapper.begin(plan_for(found, Action.REPLACE), SystemDisk("tank:0", is_new=True), "", copies_host_paths=False)

    assert pve.values == found.config.values


@pytest.mark.parametrize(
    ("rebuild", "unused"), [(REBUILD, ""), (REBUILD._replace(is_lost=True), OLD_OS)], ids=["deleted", "name-reused"]
)
def test_new_os_keeps_running_if_the_old_disk_no_longer_exists(rebuild, unused):
    found = noted(vm({**SWAPPED, "unused0": unused}), rebuild=rebuild)
    pve = OneVm(found)

    with pytest.raises(NodeFailed, match=f"its old OS disk {OLD_OS} no longer exists"):
        DiskSwapper(context(pve), fake_k3s()).roll_back(found, rebuild)

    assert (pve.values, pve.events) == (found.config.values, [])


def resume_rollback(pve):
    """Finish a rollback that was killed after it had detached the new OS disk."""
    run = context(pve)
    record_detached_disk(run.journal, "pve1", 107, NEW_OS)
    DiskSwapper(run, fake_k3s()).roll_back(pve.vm(), REBUILD)
    assert pve.record.rebuild is None


@pytest.mark.parametrize(
    ("slot", "has_history", "deleted"),
    [("unused0", True, [NEW_OS]), ("unused0", False, []), ("scsi1", True, [])],
    ids=["unused", "may-have-migrated", "attached-by-the-user"],
)
def test_resumed_rollback_deletes_the_failed_disk_only_if_it_is_identified_and_unused(slot, has_history, deleted):
    pve = OneVm(noted(vm({slot: NEW_OS}), rebuild=REBUILD))
    if not has_history:
        pve.task_list = []

    resume_rollback(pve)

    assert pve.deleted_volumes == deleted
    assert (slot in pve.values) is not bool(deleted)


def test_failed_disk_that_cannot_be_deleted_does_not_fail_the_rollback(capsys):
    pve = OneVm(noted(vm({"unused0": NEW_OS}), rebuild=REBUILD))
    pve.busy_slots = {"unused0"}

    resume_rollback(pve)

    assert f"cannot delete the failed OS disk {NEW_OS}, which remains as unused0" in capsys.readouterr().err
