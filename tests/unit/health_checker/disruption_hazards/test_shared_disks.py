"""Which disks of other VMs keep a VM from being started, restarted or deleted."""

from types import SimpleNamespace

import pytest

from homelab.errors import NotThere, Unreachable
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.health_checker.disruption_hazards.shared_disks import find_shared_disks
from homelab.model import VmConfig, VmFacts, VmRow
from homelab.model.proxmox import Resources, StorageUsage
from homelab.planning.disruption.disruptions import OFF, RUNNING
from homelab.planning.disruption.hazards import Disruption, Effect

LOCAL = "tank:vm-100-disk-1"
ON_NAS = "nas:100/vm-100-disk-1.raw"
UNREADABLE = Unreachable("no answer")
GONE = NotThere("no such VM", "", status=500)
STORAGES = tuple(StorageUsage("pve1", name, "", name == "nas", 0, 0) for name in ("tank", "nas"))


def find(effect, own, other, host="pve1", other_status=RUNNING, **step):
    """Return the evidence for a step on VM 100 on pve1, which has the disk `own`, while VM 900 has `other`."""
    config = VmConfig({"scsi1": own, "boot": "order=scsi0", "scsi0": "/dev/sda"})

    def read_config(_node, vmid, **_options):
        if vmid == 900 and isinstance(other, Exception):
            raise other
        return VmConfig({"scsi2": other}) if vmid == 900 else config

    rows = (VmRow(100, "pve1", "own"), VmRow(900, host, "other"))
    pve = SimpleNamespace(
        resources=lambda: Resources(rows, storages=STORAGES), vm_config=read_config, vm_status=lambda *_: other_status
    )
    vm = VmFacts("pve1", 100, OFF if effect is Effect.START else RUNNING, config)
    return list(find_shared_disks(Inspection(SimpleNamespace(pve=pve), None, Disruption(effect, vm, **step))))


@pytest.mark.parametrize(
    ("own", "other", "host", "blocks_start", "blocks_deletion"),
    [
        (LOCAL, LOCAL, "pve1", True, True),
        (LOCAL, LOCAL, "pve2", False, False),
        (ON_NAS, ON_NAS, "pve2", True, True),
        ("/dev/sdb", "/dev/sdb", "pve1", True, False),
        ("/dev/sdb", "/dev/sdb", "pve2", False, False),
        ("tank:vm-900-disk-0", "tank:vm-900-disk-0", "pve1", True, False),
        (f"{LOCAL},shared=1", LOCAL, "pve1", False, True),
        (LOCAL, f"{LOCAL},ro=1", "pve1", False, True),
        ("tank:iso/a.iso,media=cdrom", "tank:iso/a.iso,media=cdrom", "pve1", False, False),
        (LOCAL, UNREADABLE, "pve1", False, True),
        (LOCAL, UNREADABLE, "pve2", False, False),
        (ON_NAS, UNREADABLE, "pve2", False, True),
        (LOCAL, GONE, "pve1", False, False),
    ],
)
def test_start_needs_evidence_and_a_deletion_only_a_possibility(own, other, host, blocks_start, blocks_deletion):
    assert bool(find(Effect.START, own, other, host)) is blocks_start
    assert bool(find(Effect.DELETE, own, other, host)) is blocks_deletion


def test_stopped_vm_with_the_disk_blocks_only_a_deletion():
    assert not find(Effect.START, LOCAL, LOCAL, other_status=OFF)
    assert find(Effect.DELETE, LOCAL, LOCAL, other_status=OFF)
    assert not find(Effect.DELETE, LOCAL, LOCAL, keeps_added_disks=True)


def test_only_new_sharing_blocks_a_restart():
    assert not find(Effect.RESTART, LOCAL, LOCAL, values={"scsi1": f"{LOCAL},ssd=1"})
    assert find(Effect.RESTART, f"{LOCAL},ro=1", LOCAL, values={"scsi1": LOCAL})
    assert find(Effect.RESTART, LOCAL, ON_NAS, values={"scsi3": ON_NAS})


def test_deletion_is_refused_if_the_vms_cannot_be_listed(mocker):
    pve = SimpleNamespace(resources=mocker.Mock(side_effect=UNREADABLE))
    step = Disruption(Effect.DELETE, VmFacts("pve1", 100, OFF, VmConfig({"scsi0": LOCAL})))

    (evidence,) = find_shared_disks(Inspection(SimpleNamespace(pve=pve), None, step))

    assert "unknown" in evidence.why


def test_hint_offers_to_leave_a_disk_to_the_other_vm_unless_it_is_the_vms_own():
    foreign = "tank:vm-900-disk-0"

    (declared,) = find(Effect.RESTART, LOCAL, foreign, values={"scsi3": foreign})
    (attached,) = find(Effect.START, foreign, foreign)
    (own,) = find(Effect.START, LOCAL, LOCAL)

    assert "remove it from VM_OPTIONS." in declared.cure
    assert "qm set 100 --delete scsi1" in attached.cure
    assert "qm set 100" not in own.cure


@pytest.mark.parametrize(
    ("volume", "host", "is_refused"), [("/dev/sdb", "pve1", True), ("/dev/sdb", "pve2", False), (ON_NAS, "pve2", True)]
)
def test_two_vms_of_one_plan_may_get_the_same_name_only_if_it_means_different_disks(volume, host, is_refused):
    pve = SimpleNamespace(resources=lambda: Resources((), storages=STORAGES))
    earlier = Disruption(Effect.START, VmFacts(host, 900, OFF, VmConfig({"name": "other"})), {"scsi1": volume})
    step = Disruption(Effect.START, VmFacts("pve1", 100, OFF, VmConfig({})), {"scsi1": volume})

    evidence = find_shared_disks(Inspection(SimpleNamespace(pve=pve), None, step, [earlier]))

    assert [one.why for one in evidence] == [f"other will use the disk {volume} too"] * is_refused
