"""When the OS of a VM was installed, which `status` shows as its age."""

import pytest

from homelab.model import KnownImage, PreviousOs, Rebuild, VmConfig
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
    "during-a-rebuild": (NEW._replace(rebuild=Rebuild(200, "scsi0", "local:disk-0", was_running=True)), None),
}


@pytest.mark.parametrize(("record", "installed_at"), RECORDS.values(), ids=RECORDS)
def test_os_dates_from_the_last_rebuild_and_not_from_its_image(record, installed_at):
    assert record.installed_at == installed_at
