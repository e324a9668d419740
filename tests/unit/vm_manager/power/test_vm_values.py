"""Which values the rollback of a restart writes, and when a retry may use an earlier disk."""

from types import SimpleNamespace

import pytest

from homelab.model import GIB, VmConfig, VolumeRow
from homelab.model.downtime import Downtime, SpareDisk
from homelab.planning.os_disks.disk_identity import Migration, MigrationHistory, identify_spare
from homelab.vm_manager.power.vm_values import list_rollback_values, with_spare_disks
from unit.builders import vm

DISK = "tank:vm-107-disk-2"
OTHER = "tank:vm-107-disk-3"
ISO = "local:iso/tools.iso,media=cdrom"


def row(volume, gib=300, created_at=None):
    return VolumeRow(volume, "images", gib * GIB, 107, changed_at=created_at)


@pytest.mark.parametrize(
    ("previous", "now", "written"),
    [
        ({"memory": "4096", "cores": "2"}, {"memory": "8192", "cores": "2"}, {"memory": "4096"}),
        ({"scsi1": ""}, {"scsi1": DISK}, {"scsi1": ""}),
        ({"scsi0": DISK}, {"scsi0": f"{DISK},discard=on"}, {"scsi0": DISK}),
        ({"scsi1": DISK}, {"unused0": DISK}, {"scsi1": DISK}),
        ({"scsi0": DISK}, {"scsi0": "tank:vm-107-disk-3", "unused0": DISK}, {}),
        ({"ide2": "tank:vm-107-cloudinit,media=cdrom"}, {}, {"ide2": "tank:cloudinit"}),
        ({"ide0": ISO}, {"ide0": "none,media=cdrom"}, {"ide0": ISO}),
    ],
    ids=["partly-written", "new-disk", "disk-option", "detached", "rebuilt-since", "cloud-init-moved", "cd"],
)
def test_rollback_restores_settings_and_never_exchanges_a_disk(previous, now, written):
    assert list_rollback_values(Downtime(0, old_settings=previous), VmConfig(now)) == written


@pytest.mark.parametrize(
    ("history", "unused", "found"),
    [
        (MigrationHistory(), [row(DISK)], DISK),
        (MigrationHistory(), [], ""),
        (MigrationHistory(), [row(DISK, gib=16)], ""),
        (MigrationHistory(), [row(DISK, created_at=2000)], ""),
        (MigrationHistory((Migration(2000, 2100, {DISK: OTHER, OTHER: DISK}),)), [row(DISK), row(OTHER)], OTHER),
        (MigrationHistory(known_since=2000), [row(DISK)], ""),
    ],
    ids=["same", "deleted", "other-size", "name-reused", "names-swapped", "history-lost"],
)
def test_spare_disk_is_not_trusted_by_its_name(history, unused, found):
    assert identify_spare(SpareDisk("scsi1", "tank:300", DISK, "300G", 1000), history, unused) == found


@pytest.mark.parametrize(
    ("wanted", "unused", "written"),
    [("tank:300,ssd=1", DISK, f"{DISK},ssd=1"), ("tank:3000", DISK, "tank:3000"), ("tank:300", "", "tank:300")],
    ids=["same", "other-size", "not-in-the-vm"],
)
def test_spare_disk_is_used_only_for_the_same_request(monkeypatch, wanted, unused, written):
    monkeypatch.setattr("homelab.vm_manager.power.vm_values.read_history", lambda *_: MigrationHistory())
    pve = SimpleNamespace(list_vm_disks=lambda *_: [row(DISK)])
    notes = f"homelab: spare disk {DISK} (300G) for scsi1=tank:300, detached 2026-01-02T03:04:05Z"
    found = vm({"description": notes, "unused0": unused})

    assert with_spare_disks(pve, found, {"scsi1": wanted}) == {"scsi1": written}
