"""Whether a storage has room for larger data disks, and a growth that fails."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.model import GIB, Action, Verdict
from homelab.vm_manager.disk_growth import DiskGrower, was_grown
from support.fake_shell import FakeShell, done
from unit.builders import STORAGE, node_facts, node_plan, vm
from unit.contexts import context
from unit.vm_manager.one_vm import OneVm, fake_k3s, writing_context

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


def test_file_system_that_cannot_be_grown_is_left_to_the_next_run(tmp_path):
    answers = {
        "findmnt": done("/dev/sdb\n"),
        "blockdev": done(f"{50 * GIB}\n"),
        "resize2fs": done(stderr="resize2fs 1.47.0\nresize2fs: Read-only file system\n", exit_code=1),
    }
    k3s = fake_k3s(shell=FakeShell(lambda line, _: answers[line.split()[2]]))
    run = writing_context(OneVm(PLAN.facts.found), tmp_path)

    with pytest.raises(NodeFailed, match="cannot grow the file system") as failure:
        DiskGrower(run, k3s).grow(PLAN, 50 * GIB)

    assert failure.value.why == "resize2fs 1.47.0 resize2fs: Read-only file system"
    assert "sudo dmesg" in failure.value.cure
    assert not was_grown(run, PLAN.facts.found)
