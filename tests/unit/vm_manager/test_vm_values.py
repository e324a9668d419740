"""Which values the rollback of a restart writes, and when a retry may use an earlier disk."""

import pytest

from homelab.model import VmConfig
from homelab.model.downtime import Downtime
from homelab.vm_manager.vm_values import list_rollback_values, with_spare_disks
from unit.builders import vm

DISK = "tank:vm-107-disk-2"


@pytest.mark.parametrize(
    ("previous", "now", "written"),
    [
        ({"memory": "4096", "cores": "2"}, {"memory": "8192", "cores": "2"}, {"memory": "4096"}),
        ({"scsi1": ""}, {"scsi1": DISK}, {"scsi1": ""}),
        ({"scsi0": DISK}, {"scsi0": f"{DISK},discard=on"}, {"scsi0": DISK}),
        ({"scsi1": DISK}, {"unused0": DISK}, {"scsi1": DISK}),
        ({"scsi0": DISK}, {"scsi0": "tank:vm-107-disk-3", "unused0": DISK}, {}),
        ({"ide2": "tank:vm-107-cloudinit,media=cdrom"}, {}, {"ide2": "tank:cloudinit"}),
    ],
    ids=["partly-written", "new-disk", "disk-option", "detached", "rebuilt-since", "cloud-init-moved"],
)
def test_rollback_restores_settings_and_never_exchanges_a_disk(previous, now, written):
    assert list_rollback_values(Downtime(0, previous=previous), VmConfig(now)) == written


@pytest.mark.parametrize(
    ("wanted", "host", "unused", "written"),
    [
        ("tank:300,ssd=1", "pve1", DISK, f"{DISK},ssd=1"),
        ("tank:3000", "pve1", DISK, "tank:3000"),
        ("tank:300", "pve2", DISK, "tank:300"),
        ("tank:300", "pve1", "", "tank:300"),
    ],
    ids=["same", "other-size", "migrated", "deleted"],
)
def test_spare_disk_is_used_only_for_the_same_request_on_the_same_host(wanted, host, unused, written):
    notes = f"homelab: disk {DISK} on pve1 was allocated for scsi1=tank:300"
    found = vm({"description": notes, "unused0": unused}, node=host)

    assert with_spare_disks({"scsi1": wanted}, found) == {"scsi1": written}
