"""A volume that only has the name of an old OS disk is not treated as that disk."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Unreachable
from homelab.health_checker.disk_facts.disk_identifier import DiskIdentifier
from homelab.health_checker.findings.attached_os import find_attached_os
from homelab.model import GIB, PreviousOs, Rebuild, VolumeRow
from homelab.model.vm_record import NO_DISK
from unit.builders import NOW, STORAGE, vm
from unit.contexts import context
from unit.recorded import noted

OLD = PreviousOs("local-zfs:vm-107-disk-5", "16G", NOW)


def context_with(volumes_gib):
    """Return a context in which the VM has these volumes, and its tasks cannot be read."""
    pve = Mock(**{"tasks.side_effect": Unreachable("pve1", "timed out"), "host_time.return_value": NOW})
    pve.storages.return_value = [STORAGE]
    pve.list_vm_disks.return_value = [VolumeRow(name, "images", gib * GIB, 107) for name, gib in volumes_gib.items()]
    return context(pve)


@pytest.mark.parametrize(("size_gib", "old_disk"), [(16, OLD.volume), (500, NO_DISK)])
def test_deletion_during_a_rebuild_leaves_another_disk_with_the_old_name_to_the_user(size_gib, old_disk):
    rebuild = Rebuild(NOW, "scsi0", f"{OLD.volume},size=16G", was_running=True)
    found = vm({"unused0": OLD.volume, "description": noted(unfinished_rebuild=rebuild)})

    record = DiskIdentifier(context_with({OLD.volume: size_gib}), found).record_without_unidentified_disks()

    assert [old.volume for old in record.old_os_disks] == [old_disk]


def test_undo_is_refused_if_a_migration_that_cannot_be_ruled_out_may_have_swapped_two_disks():
    rival = "local-zfs:vm-107-disk-6"
    found = vm({"unused0": OLD.volume, "unused1": rival, "description": noted(replaced_systems=(OLD,))})

    with pytest.raises(NodeFailed, match="task history is incomplete"):
        DiskIdentifier(context_with({OLD.volume: 16, rival: 16}), found).require_bootable(OLD)


@pytest.mark.parametrize(("volumes_gib", "slots"), [({OLD.volume: 16}, ["scsi1"]), ({OLD.volume: 500}, []), ({}, [])])
def test_attached_disk_is_reported_as_an_old_os_only_if_its_storage_agrees(volumes_gib, slots):
    found = vm({"scsi1": f"{OLD.volume},size=16G", "description": noted(replaced_systems=(OLD,))})

    attached = find_attached_os(context_with(volumes_gib), found, ask_guest=list)

    assert [one.drive.key for one in attached] == slots
