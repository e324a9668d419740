"""A disk or a storage counts as lost only on Proxmox's word."""

from unittest.mock import Mock

import pytest

from homelab.errors import Refused
from homelab.health_checker.disk_facts.missing_storage import find_lost_disks, find_vms_without_storage
from homelab.model import Verdict
from homelab.planning.specification.data_disk import OPTIONS
from unit.builders import STORAGE, node_facts, vm


@pytest.mark.parametrize(
    ("answer", "keys"),
    [
        ("storage 'local-zfs' does not exist", ["storage-missing:k3s-vm-pve1"]),
        ("storage 'local-zfs' is not online", []),
        ("Permission check failed (/storage/local-zfs, Datastore.Audit)", []),
    ],
)
def test_storage_that_is_merely_off_or_hidden_is_not_missing(answer, keys):
    running = [node_facts(Verdict.HEALTHY, vm())]
    context = Mock(result=Mock(storages=()))
    context.pve.list_vm_disks.side_effect = Refused("cannot list the disks", answer, status=500)
    context.pve.storages.return_value = []

    assert [finding.key for finding in find_vms_without_storage(context, running)] == keys


OS, DATA, CLOUD_INIT = "local-zfs:vm-107-disk-0", "local-zfs:vm-107-disk-1", "local-zfs:vm-107-cloudinit"
LUN = "san:0.0.1.scsi-3600"
DRIVES = {"ide2": f"{CLOUD_INIT},media=cdrom", "scsi20": f"{DATA},{OPTIONS}"}
NOT_ACTIVATED = Refused("cannot list the disks", "could not activate storage 'local-zfs'", status=500)
INACTIVE = STORAGE._replace(is_active=False)


def find(missing, storages=(), values=DRIVES):
    """`missing` has the volumes that the storage lacks, or the error of its listing."""
    pve = Mock(["missing_disks", "list_vm_disks", "storages"])
    pve.missing_disks.side_effect = missing if isinstance(missing, Refused) else lambda *_: missing
    pve.storages.side_effect = storages if isinstance(storages, Refused) else lambda _: storages
    return find_lost_disks(pve, vm(values))


@pytest.mark.parametrize(
    ("missing", "storages", "values"),
    [
        pytest.param((), (), DRIVES, id="all are there"),
        pytest.param(None, (), DRIVES, id="the token may not list them"),
        pytest.param((CLOUD_INIT,), (), DRIVES, id="a start creates the cloud-init drive"),
        pytest.param((LUN,), (), {"scsi1": LUN}, id="an iSCSI LUN is never listed"),
        pytest.param((OS,), (), {"tags": "homelab-unfinished"}, id="an interrupted run has deleted it"),
        pytest.param(NOT_ACTIVATED, [STORAGE], DRIVES, id="only one request has failed"),
        pytest.param(NOT_ACTIVATED, NOT_ACTIVATED, DRIVES, id="the storages cannot be listed"),
        pytest.param(NOT_ACTIVATED, [INACTIVE._replace(is_enabled=False)], DRIVES, id="the owner has disabled it"),
    ],
)
def test_no_disk_is_lost_without_proof(missing, storages, values):
    assert find(missing, storages, values) is None


@pytest.mark.parametrize(
    ("missing", "storages", "values", "slots", "has_k3s_data"),
    [
        pytest.param((OS,), (), DRIVES, ["scsi0"], False, id="OS disk"),
        pytest.param((DATA,), (), DRIVES, ["scsi20"], True, id="data disk"),
        pytest.param((OS,), (), {}, ["scsi0"], True, id="only disk"),
        pytest.param(NOT_ACTIVATED, [INACTIVE], DRIVES, ["ide2", "scsi0", "scsi20"], True, id="dead drive"),
        pytest.param(NOT_ACTIVATED, [INACTIVE._replace(is_shared=True)], DRIVES, [], False, id="NAS may be late"),
    ],
)
def test_only_disks_that_may_be_gone_for_good_lead_to_a_recovery(missing, storages, values, slots, has_k3s_data):
    lost = find(missing, storages, values)

    assert ([drive.key for drive in lost.drives], lost.has_k3s_data) == (slots, has_k3s_data)
    assert "on storage local-zfs" in lost.problem.what
    assert ("see how to recover" in lost.problem.cure) is bool(slots)
