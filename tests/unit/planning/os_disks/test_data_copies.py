"""A copy of a data disk never passes for the real one."""

import pytest

from homelab.model import DataDisk
from homelab.planning.os_disks.data_copies import describe
from homelab.planning.specification import data_disk
from homelab.state import vm_notes
from unit.builders import vm
from unit.operations.worlds import with_notes

REAL, COPY = "tank:vm-107-disk-1", "tank:vm-107-disk-2"


def with_copy(real="scsi20", copy="scsi1", noted=REAL, generation="first"):
    found = vm({real: f"{REAL},{data_disk.OPTIONS}", copy: f"{COPY},{data_disk.OPTIONS}", "vmgenid": generation})
    return with_notes(found, data_disk=DataDisk(noted, 1000, "first") if noted else None)


@pytest.mark.parametrize(
    "found",
    [
        pytest.param(with_copy(), id="copy in an earlier slot"),
        pytest.param(with_copy(real="scsi3", copy="scsi20"), id="copy in the usual slot"),
        pytest.param(with_copy(noted=""), id="no record"),
        pytest.param(with_copy(noted="old:vm-107-disk-1"), id="moved to another storage"),
        pytest.param(with_copy(noted=COPY, generation="second"), id="restored, so the names have changed"),
    ],
)
def test_real_disk_is_the_data_disk(found):
    assert data_disk.find_data_drive(found.config).volume == REAL


@pytest.mark.parametrize("noted", [REAL, "old:vm-107-disk-1"])
def test_notes_are_not_rewritten_while_a_copy_is_attached(noted):
    config = with_copy(noted=noted).config
    record = vm_notes.read(config)

    assert data_disk.with_use_recorded(record, 2000) == record
    assert data_disk.is_use_recorded(config)


@pytest.mark.parametrize(
    ("found", "mounted", "detached"),
    [
        pytest.param(with_copy(), "scsi20", ["scsi1"], id="runs on the real disk"),
        pytest.param(with_copy(), "scsi1", ["scsi1", "scsi20"], id="runs on the copy"),
        pytest.param(with_copy(), "", ["scsi1", "scsi20"], id="off, or without an agent"),
        pytest.param(with_copy(noted=COPY), "scsi20", ["scsi20", "scsi1"], id="notes follow the copy"),
        pytest.param(with_copy(noted=COPY), "scsi1", ["scsi20", "scsi1"], id="notes and VM follow the copy"),
    ],
)
def test_one_disk_is_chosen_only_if_the_vm_runs_on_the_real_one(found, mounted, detached):
    cure = describe(found, data_disk.list_data_drives(found.config), mounted).cure

    assert [line.split()[-1] for line in cure.splitlines() if "--delete" in line] == detached
    assert ("chooses neither" in cure) is (len(detached) == 2)
