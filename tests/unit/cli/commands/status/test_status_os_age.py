"""When the OS of a VM was installed, which `status` shows as its age."""

import pytest

from homelab.assessment.status.rows import StatusRow
from homelab.cli.commands.status.screen import HEADER, format_cells
from homelab.model import DAY_S, K3sFacts, KnownImage, PreviousOs, Rebuild, VmConfig
from homelab.model.vm_record import VmRecord

NEW = VmRecord(VmConfig({"meta": "creation-qemu=9.0.2,ctime=100"}), image=KnownImage("bb", published_at=1))
FIRST_OS = PreviousOs("local:disk-0", "10G", 200, KnownImage("aa"))
REBUILT = NEW._replace(replaced_at=200, replaced_systems=(FIRST_OS,))
TWICE = REBUILT._replace(replaced_at=300, replaced_systems=(FIRST_OS, PreviousOs("local:disk-2", "10G", 300)))
RECORDS = {
    "new": (NEW, 100),
    "rebuilt": (REBUILT, 200),
    "rebuilt-twice": (TWICE, 300),
    "pruned": (TWICE.without_old_disks({"local:disk-2"}).without_old_disks({"local:disk-0"}), 300),
    "after-a-failed-rebuild": (REBUILT._replace(replaced_at=300, refused_image="cc"), 200),
    "after-undo": (REBUILT._replace(refused_image="aa"), None),
    "during-a-rebuild": (
        NEW._replace(unfinished_rebuild=Rebuild(200, "scsi0", "local:disk-0", was_running=True)),
        None,
    ),
}


@pytest.mark.parametrize(("record", "installed_at"), RECORDS.values(), ids=RECORDS)
def test_os_dates_from_the_last_rebuild_and_not_from_its_image(record, installed_at):
    assert record.installed_at == installed_at


@pytest.mark.parametrize(
    ("days", "shown"),
    [
        ({"os_installed_at": 7, "vm_created_at": 1, "image_published_at": 5}, "3d"),
        ({"vm_created_at": 1, "image_published_at": 5}, "max 5d"),
        ({"vm_created_at": 6, "image_published_at": 5}, "max 4d"),
        ({}, "?"),
    ],
)
def test_os_without_a_date_is_no_older_than_its_vm_or_its_image(days, shown):
    row = StatusRow("pve1", "Ready", "", is_in_desired_state=True, **{key: day * DAY_S for key, day in days.items()})

    assert format_cells(row, K3sFacts(is_wanted=False), 10 * DAY_S)[HEADER.index("OS AGE")] == shown
