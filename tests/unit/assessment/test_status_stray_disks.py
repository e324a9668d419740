"""Which disks `status` names as left behind by a VM."""

from unittest.mock import Mock

import pytest

from homelab.assessment.status import stray_disks
from homelab.clients.proxmox.client import Proxmox
from homelab.errors import TimedOut
from homelab.model import VolumeRow
from homelab.model.proxmox import StorageUsage
from unit.builders import vm
from unit.contexts import context

FAST = StorageUsage("pve1", "fast", "lvmthin", False, 1, 100)
DISK = "fast:vm-107-disk-1"
VM = vm()


def list_warnings(volumes, storage=FAST, found=VM, jobs=()):
    rows = volumes if isinstance(volumes, Exception) else [VolumeRow(volume, "images", 1, 107) for volume in volumes]
    run = context(Mock(Proxmox, links=("pve1", "pve2"), **{"storage_content.side_effect": [rows]}))
    run.pve.replication_jobs.return_value = jobs
    run.result.storages = (storage,)
    return list(stray_disks.list_warnings(run, found))


def test_disk_on_a_drive_that_has_returned_is_named_and_no_command_deletes_it():
    (warning,) = list_warnings([DISK, "fast:vm-107-cloudinit"])

    assert warning.why == DISK
    assert warning.cure.endswith("pvesm list fast --vmid 107")


@pytest.mark.parametrize("kind", ["lvmthin", "zfspool"])
def test_disk_on_a_host_that_has_returned_is_named_although_the_restored_disk_has_its_name(kind):
    (warning,) = list_warnings([DISK], FAST._replace(node="pve2", kind=kind), vm({"scsi1": DISK}))

    assert ("storage fast on pve2" in warning.what, warning.why) == (True, DISK)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"volumes": ["fast:vm-107-fleece-0", "fast:vm-107-state-old"]}, id="no disk of the guest"),
        pytest.param({"volumes": TimedOut("GET content", "no answer")}, id="unreadable"),
        pytest.param({"found": vm({"unused0": DISK})}, id="Proxmox shows it with the VM"),
        pytest.param({"found": VM._replace(status=VM.status._replace(lock="migrate"))}, id="a task is at work"),
        pytest.param(
            {"storage": FAST._replace(node="pve2", kind="zfspool"), "jobs": ("107-0",)}, id="a replica on another host"
        ),
        pytest.param({"storage": FAST._replace(is_shared=True)}, id="another cluster may use the NAS"),
        pytest.param({"storage": FAST._replace(total_bytes=0)}, id="the drive is still missing"),
        pytest.param({"storage": FAST._replace(name="local")}, id="the boot disk was never missing"),
    ],
)
def test_other_volumes_are_not_mentioned(case):
    assert list_warnings(**{"volumes": [DISK]} | case) == []
