"""Whether a storage has room for larger data disks."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.model import GIB, Action, Verdict
from homelab.vm_manager.disk_growth import DiskGrower
from unit.builders import STORAGE, node_facts, node_plan, vm
from unit.contexts import context

DATA_DISK = "local-zfs:vm-107-disk-1,serial=homelab-data,size=50G"
PLAN = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm({"scsi1": DATA_DISK})))
THICK = STORAGE._replace(kind="lvm", free_bytes=100 * GIB)


def grower(storage):
    return DiskGrower(context(Mock(**{"storages.return_value": [storage]})), None)


def test_two_disks_cannot_both_take_the_free_space_of_a_thick_storage():
    disks = grower(THICK)

    assert disks.check(PLAN, 110 * GIB) == ()
    with pytest.raises(NodeFailed, match="has only 40 GiB free"):
        disks.check(PLAN, 110 * GIB)


def test_disk_on_an_inactive_storage_is_not_grown():
    with pytest.raises(NodeFailed, match="storage local-zfs is unavailable"):
        grower(THICK._replace(is_active=False)).check(PLAN, 60 * GIB)


def test_os_disk_is_not_grown_in_place_of_a_detached_data_disk():
    with pytest.raises(NodeFailed, match="it has been detached"):
        grower(THICK).check(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm())), 60 * GIB)
