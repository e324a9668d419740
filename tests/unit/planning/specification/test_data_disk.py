"""The data disk: its share of VM_DISK_SIZE, its slot, and what the VM's notes say of it."""

from __future__ import annotations

import pytest

from homelab.model import GIB, DataDisk, VmConfig, VmFacts, VmStatus
from homelab.planning.specification import data_disk
from homelab.state import vm_notes
from unit.recorded import noted, record_in

DISK = "vmdata:vm-101-disk-1,serial=homelab-data,size=84G"
KNOWN = DataDisk("vmdata:vm-101-disk-1", 1_760_000_000.0, "generation-1")


def config(**values: str) -> VmConfig:
    return VmConfig({"name": "k3s-vm-pve1", "scsi0": "vmdata:vm-101-disk-0,size=16G", "boot": "order=scsi0", **values})


def with_disk(text: str, disk: DataDisk) -> str:
    return noted(text, data_disk=disk, is_disk_by_uuid=True)


def vm(**values: str) -> VmFacts:
    return VmFacts("pve1", 101, VmStatus("stopped", "stopped", "", 0, False, 0), config(**values))


@pytest.mark.parametrize(
    ("size_gib", "system_gib", "data_gib"),
    [(200, 16, 184), (33, 16, 17), (32, 16, 16), (20, 10, 10), (9, 5, 4), (5.5, 3.5, 2), (1.5, 0.5, 1)],
)
def test_size_of_a_vm_is_shared_between_its_disks(size_gib: float, system_gib: float, data_gib: int) -> None:
    assert data_disk.split_disk_size(int(size_gib * GIB)) == (int(system_gib * GIB), data_gib)


def test_data_disk_is_identified_by_its_serial_in_any_slot() -> None:
    assert data_disk.find_data_drive(config(scsi1=DISK)) is not None
    assert data_disk.find_data_drive(config(scsi20="vmdata:vm-101-disk-1,size=84G")) is None
    assert data_disk.find_free_slot(config(scsi20="x", scsi21="x")) == "scsi22"


@pytest.mark.parametrize("text", ["", "My VM\n\nhomelab: image 0123456789ab"])
def test_notes_name_the_disk_once_and_keep_other_content(text: str) -> None:
    new = noted(text, is_data_disk_new=True)
    assert (record_in(new).is_data_disk_new, record_in(new).data_disk) == (True, None)

    used = with_disk(new, KNOWN)

    assert (record_in(used).is_data_disk_new, record_in(used).data_disk) == (False, KNOWN)
    assert with_disk(used, KNOWN) == used
    assert vm_notes.render_notes(record_in(used).for_next_vm()) == text
    assert record_in(with_disk("", KNOWN._replace(generation=""))).data_disk == KNOWN._replace(generation="")


def test_disk_that_nothing_is_known_of_counts_as_used_and_is_never_formatted() -> None:
    assert not record_in("").is_data_disk_new
    assert not record_in("homelab: data disk vmdata:x, in use since yesterday, generation none").is_data_disk_new
    assert data_disk.uses_data_disk(config(scsi20=DISK))
    assert not data_disk.uses_data_disk(config(scsi20=DISK, description=noted("", is_data_disk_new=True)))


def test_vm_is_rechecked_if_its_os_may_not_find_the_data_disk_by_uuid() -> None:
    here = {"scsi20": DISK, "vmgenid": KNOWN.generation}
    now = with_disk("", KNOWN)
    assert data_disk.is_use_recorded(config(description=now, **here))
    by_1_0_0 = now.replace("homelab: data disk mounted by UUID", "")
    put_back = vm_notes.render_notes(vm_notes.read(config(description=now, **here)).roll_back())
    for text in (by_1_0_0, put_back):
        assert not data_disk.is_use_recorded(config(description=text, **here))
        assert record_in(text).data_disk == KNOWN


@pytest.mark.parametrize(
    ("values", "is_shared", "told"),
    [
        ({"scsi20": DISK, "vmgenid": "generation-1"}, True, ""),
        ({"scsi20": DISK}, True, ""),
        ({"scsi20": DISK, "vmgenid": "generation-2"}, True, "Do not start k3s"),
        ({"scsi20": DISK, "vmgenid": "generation-2"}, False, "on pve1:\n  qm start 101"),
        ({"unused0": KNOWN.volume}, False, f"qm set 101 --scsi20 {KNOWN.volume},serial=homelab-data"),
        (
            {"scsi1": f"{KNOWN.volume},size=84G"},
            False,
            f"qm set 101 --delete scsi1\n  qm set 101 --scsi20 {KNOWN.volume},",
        ),
        ({}, False, "rebuild k3s-vm-pve1 --force"),
    ],
    ids=["well", "without-generation", "restored-member", "restored-alone", "unplugged", "without-serial", "lost"],
)
def test_data_problem_is_reported_with_a_fix(values: dict[str, str], is_shared: bool, told: str) -> None:
    found = vm(description=with_disk("", KNOWN), **values)

    problem = data_disk.find_data_problem(found, KNOWN, None, is_shared=is_shared)

    assert (problem is None) == (told == "")
    assert problem is None or (told in problem.cure and "2025-10-09" in problem.why)


@pytest.mark.parametrize(
    "disks", [{"scsi20": DISK}, {"unused0": KNOWN.volume}, {}], ids=["stale", "detached", "without-data-disk"]
)
@pytest.mark.parametrize("status", ["running", "stopped"])
def test_restored_server_that_runs_is_told_that_k3s_has_started(disks: dict[str, str], status: str) -> None:
    found = vm(description=with_disk("", KNOWN), vmgenid="generation-2", **disks)
    found = found._replace(status=found.status._replace(status=status, qmpstatus=status))

    problem = data_disk.find_data_problem(found, KNOWN, None, is_shared=True)

    assert problem is not None
    assert ("k3s has already started" in problem.cure) == (status == "running")
    assert ("Do not start k3s" in problem.cure) == (status == "stopped")
    assert "kubectl delete node k3s-vm-pve1" in problem.cure


def test_use_is_not_recorded_for_a_data_disk_that_has_been_detached() -> None:
    record = vm_notes.read(config(description=noted(is_data_disk_new=True), unused0="vmdata:vm-101-disk-1"))

    assert data_disk.with_use_recorded(record, 1_760_000_000.0) == record


@pytest.mark.parametrize(
    ("options", "inherited"),
    [
        (",aio=threads,cache=writeback,size=200G", ",aio=threads,cache=writeback"),
        (",iops_wr=500,mbps_rd_max=80,ssd=1", ",iops_wr=500,mbps_rd_max=80,ssd=1"),
        (",backup=0,format=qcow2,serial=os,wwn=0x5000c50015ea71ac", ""),
    ],
)
def test_new_data_disk_gets_the_tuning_of_the_os_disk_and_nothing_else(options, inherited):
    tuned = config(scsi0=f"vmdata:vm-101-disk-0{options}", scsihw="virtio-scsi-single")

    assert data_disk.drive_options_for(tuned) == data_disk.OPTIONS + inherited
