"""A disk or a storage counts as lost only on Proxmox's word."""

from functools import partial
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Refused, split_hints
from homelab.health_checker.disk_facts.missing_storage import (
    find_lost_disks,
    find_missing_storage,
    find_vms_without_storage,
)
from homelab.model import Verdict
from homelab.model.proxmox import StorageUsage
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
    context.pve.missing_disks = partial(Proxmox.missing_disks, context.pve)
    context.pve.storages.return_value = []

    assert [finding.key for finding in find_vms_without_storage(context, running)] == keys


OS, DATA, CLOUD_INIT = "local-zfs:vm-107-disk-0", "local-zfs:vm-107-disk-1", "local-zfs:vm-107-cloudinit"
LUN = "san:0.0.1.scsi-3600"
DRIVES = {"ide2": f"{CLOUD_INIT},media=cdrom", "scsi20": f"{DATA},{OPTIONS}"}
NOT_ACTIVATED = Refused("cannot list the disks", "could not activate storage 'local-zfs'", status=500)
INACTIVE = STORAGE._replace(is_active=False)
DISABLED = INACTIVE._replace(is_enabled=False)
ELSEWHERE = Refused("cannot list the disks", "storage 'local-zfs' is not available on node 'pve1'", status=500)


def proxmox(missing, storages):
    """`missing` has the volumes that the storage lacks, or the error of its listing."""
    pve = Mock(["missing_disks", "list_vm_disks", "storages"])
    pve.missing_disks.side_effect = missing if isinstance(missing, Refused) else lambda *_: missing
    pve.storages.side_effect = storages if isinstance(storages, Refused) else lambda _: storages
    return pve


def find(missing, storages=(), values=DRIVES):
    return find_lost_disks(proxmox(missing, storages), vm(values))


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
        pytest.param(NOT_ACTIVATED, [DISABLED], DRIVES, ["ide2", "scsi0", "scsi20"], True, id="it was disabled"),
        pytest.param(ELSEWHERE, [DISABLED], DRIVES, ["ide2", "scsi0", "scsi20"], True, id="limited to other hosts"),
        pytest.param(NOT_ACTIVATED, [INACTIVE._replace(is_shared=True)], DRIVES, [], False, id="NAS may be late"),
        pytest.param(NOT_ACTIVATED, [DISABLED._replace(is_shared=True)], DRIVES, [], False, id="disabled NAS"),
    ],
)
def test_only_disks_that_may_be_gone_for_good_lead_to_a_recovery(missing, storages, values, slots, has_k3s_data):
    lost = find(missing, storages, values)

    assert ([drive.key for drive in lost.drives], lost.has_k3s_data) == (slots, has_k3s_data)
    assert "on storage local-zfs" in lost.problem.what
    assert ("main recover" in lost.problem.cure) is bool(slots)


@pytest.mark.parametrize(
    ("error", "storage", "condition", "cure"),
    [
        (NOT_ACTIVATED, INACTIVE, "unavailable", "Bring storage local-zfs back on pve1"),
        (NOT_ACTIVATED, DISABLED, "disabled", "pvesm set local-zfs --disable 0"),
        (NOT_ACTIVATED, DISABLED._replace(is_shared=True), "disabled", "pvesm set local-zfs --disable 0"),
        (ELSEWHERE, DISABLED, "limited to other hosts", "Add pve1 to the nodes of storage local-zfs"),
    ],
)
def test_cure_begins_with_how_to_get_the_storage_back(error, storage, condition, cure):
    problem = find(error, [storage]).problem

    assert problem.what.endswith(f"which is {condition}")
    assert cure in str(split_hints(problem.cure)[0])


ADDED = "local-zfs:vm-107-disk-2"


@pytest.mark.parametrize(
    ("missing", "storage", "is_fatal"),
    [
        pytest.param(NOT_ACTIVATED, INACTIVE, True, id="dead drive"),
        pytest.param((OS,), STORAGE, True, id="OS disk"),
        pytest.param((DATA,), STORAGE, True, id="data disk"),
        pytest.param((ADDED,), STORAGE, False, id="added disk"),
        pytest.param(NOT_ACTIVATED, DISABLED, False, id="QEMU keeps the disks of a disabled storage"),
        pytest.param(NOT_ACTIVATED, INACTIVE._replace(is_shared=True), False, id="QEMU waits for a NAS"),
    ],
)
def test_running_vm_is_beyond_repair_only_if_the_drive_under_its_os_or_its_data_has_failed(missing, storage, is_fatal):
    assert find(missing, [storage], DRIVES | {"scsi1": ADDED}).is_fatal is is_fatal


WORKING = StorageUsage("pve1", "local-zfs", "zfspool", False, 1, 100)


def check_running(usages, storage=INACTIVE, **facts):
    context = Mock(result=Mock(storages=usages), pve=proxmox(NOT_ACTIVATED, [storage]))
    return find_vms_without_storage(context, [node_facts(Verdict.HEALTHY, vm(DRIVES))._replace(**facts)]), context.pve


@pytest.mark.parametrize(
    ("usages", "storage"),
    [
        pytest.param([WORKING._replace(total_bytes=0)], INACTIVE, id="dead drive"),
        pytest.param([WORKING._replace(total_bytes=0), WORKING._replace(node="pve2")], INACTIVE, id="pve2's works"),
        pytest.param([WORKING._replace(node="pve2")], DISABLED, id="limited to other hosts"),
    ],
)
def test_running_vm_without_its_storage_is_not_healthy_and_is_not_sent_back_to_status(usages, storage):
    (finding,), _ = check_running(usages, storage)

    assert not finding.is_precaution
    assert "on storage local-zfs" in finding.problem.what
    assert finding.problem.cure.endswith("shut it down on pve1, and look again.")
    assert "status" not in finding.problem.cure


@pytest.mark.parametrize(
    ("usages", "facts"),
    [
        pytest.param([WORKING], {}, id="its storage works"),
        pytest.param([], {"lost_disks": find(NOT_ACTIVATED, [INACTIVE])}, id="its loss is a cause already"),
    ],
)
def test_running_vm_costs_no_request_unless_its_storage_is_in_doubt(usages, facts):
    findings, pve = check_running(usages, **facts)

    assert (findings, pve.mock_calls) == ([], [])


def test_storage_that_is_limited_to_other_hosts_is_not_called_renamed_or_removed():
    pve = Mock(["list_vm_disks"], **{"list_vm_disks.side_effect": ELSEWHERE})

    assert find_missing_storage(pve, vm()) is None
    pve.list_vm_disks.assert_called_once_with("pve1", "local-zfs", 107)
