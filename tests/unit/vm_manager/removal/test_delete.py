"""A VM that changes before its deletion is kept, and an interrupted deletion never costs a disk of the user."""

import pytest

from homelab.errors import InUse, NodeFailed
from homelab.model import PreviousOs
from homelab.vm_manager.removal.delete import delete_all_but_added_disks, delete_vm
from unit.builders import STOPPED, vm
from unit.vm_manager.one_vm import NAME, OLD_OS, OneVm, fake_k3s, noted

USER_DISK = "tank:vm-107-disk-5"


def test_vm_that_gets_another_name_when_it_stops_is_neither_removed_from_k3s_nor_deleted():
    pve = OneVm(vm())
    k3s = fake_k3s()

    def stop_and_rename(*_):
        pve.power_off("stop")
        pve.values["name"] = "database"
        return pve.status

    pve.stop_vm = stop_and_rename

    with pytest.raises(InUse, match="it has changed since it was checked"):
        delete_vm(pve, vm(), k3s, lambda: None)

    assert pve.events == ["stop"]
    k3s.changes.remove.assert_not_called()


def test_vm_that_has_got_a_replication_job_since_it_was_checked_is_not_stopped():
    pve = OneVm(vm())
    pve.replication_jobs = lambda *_: ("107-0",)

    with pytest.raises(NodeFailed, match=r"replication has been set up for it since it was checked \(107-0\)"):
        delete_vm(pve, vm(), None, lambda: None)

    assert pve.events == []


@pytest.mark.parametrize(("unused", "deleted"), [(OLD_OS, [OLD_OS]), ("", [])], ids=["detached", "deleted"])
def test_resumed_deletion_keeps_the_disk_of_the_user_whatever_is_left_of_the_os_disk(unused, deleted):
    half_deleted = vm({"scsi0": "", "ide2": "", "unused0": USER_DISK, "unused1": unused}, **STOPPED)
    found = noted(half_deleted, replaced_systems=(PreviousOs(OLD_OS, "50G", 0),))
    pve = OneVm(found)

    leftover = delete_all_but_added_disks(pve, found)

    assert (leftover.name, leftover.unused_volumes) == (f"disks-of-{NAME}", {USER_DISK})
    assert (pve.deleted_volumes, pve.events) == (deleted, [])
