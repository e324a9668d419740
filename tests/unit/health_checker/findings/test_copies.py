"""The findings about restored copies of a data disk and of a VM."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.parsers import parse_agent_file_systems
from homelab.errors import NotThere
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.health_checker.findings import data_copies
from homelab.health_checker.findings.duplicate_vms import find_duplicate_vms
from homelab.model import DAY_S, DataDisk, RecordedHostKey, Severity, VmRow
from homelab.planning.os_disks.attached_os import GuestDisk
from homelab.planning.specification.data_disk import OPTIONS, SERIAL
from homelab.state.journal import Journal
from support.clock import SteppingClock
from unit.builders import OTHER_UUID, STOPPED, UUID, k3s_cluster, k3s_node, vm
from unit.operations.worlds import with_notes
from unit.surveys import survey_of

REAL = "tank:vm-107-disk-1"
COPY = "tank:vm-107-disk-2"


def with_disks(**values):
    return with_notes(vm({"scsi20": f"{REAL},{OPTIONS}", **values}), data_disk=DataDisk(REAL, 1000))


def mount(survey, *disks):
    answer = {"result": [{"mountpoint": "/", "disk": []}, {"mountpoint": DATA_MOUNT, "disk": list(disks)}]}
    survey.context.pve.agent_file_systems.return_value = parse_agent_file_systems(answer)


@pytest.mark.parametrize(
    ("values", "disk", "severity", "said"),
    [
        ({}, {"bus-type": "scsi", "unit": 20}, Severity.WARNING, "may boot with old data"),
        ({}, {"bus-type": "scsi", "unit": 1}, Severity.ERROR, "It has mounted scsi1"),
        ({}, {"bus-type": "sata", "unit": 20}, Severity.WARNING, "chooses neither"),
        ({"scsihw": "lsi"}, {"bus-type": "scsi", "unit": 20}, Severity.WARNING, "chooses neither"),
    ],
)
def test_guest_agent_tells_which_data_disk_is_mounted(values, disk, severity, said):
    survey = survey_of(with_disks(scsi1=f"{COPY},{OPTIONS}", **values))
    mount(survey, disk)

    (finding,) = data_copies.find_copies_by_serial(survey)

    assert (finding.severity, said in finding.text) == (severity, True)


def test_vm_with_one_data_disk_costs_no_request():
    survey = survey_of(with_disks())

    assert [*data_copies.find_copies_by_serial(survey), *data_copies.find_copies_by_label(survey)] == []
    assert survey.context.pve.mock_calls == []


@pytest.mark.parametrize(("label", "is_copy"), [(SERIAL, True), ("media", False)])
def test_copy_without_the_serial_is_recognized_by_its_label(monkeypatch, label, is_copy):
    disks = [GuestDisk(SERIAL, frozenset({SERIAL})), GuestDisk("drive-scsi1", frozenset({label}))]
    monkeypatch.setattr(data_copies, "read_disks", lambda _shell: disks)
    survey = survey_of(with_disks(scsi1=COPY), k3s=k3s_cluster(k3s_node("k3s-vm-pve1", system_uuid=UUID)))
    mount(survey, {"bus-type": "scsi", "unit": 20})

    cures = [finding.problem.cure for finding in data_copies.find_copies_by_label(survey)]

    assert [cure.endswith("qm set 107 --delete scsi1") for cure in cures] == [True] * is_copy


# --- copies of a VM ---------------------------------------------------------------------------------------------------

ROW = VmRow(900, "pve1", "restore-test", tags=frozenset({"homelab", "homelab-server"}))
CLONE = with_notes(vm({"smbios1": f"uuid={OTHER_UUID}"}, **STOPPED), noted_key=RecordedHostKey(UUID, "ssh-ed25519 A"))
STRANGER = vm({"smbios1": f"uuid={OTHER_UUID}"})


def survey_with(tmp_path, other, row=ROW):
    survey = survey_of(vm())
    context = survey.context
    context.clock = SteppingClock()
    context.journal = Journal(tmp_path / "journal.jsonl", context.clock)
    context.is_dry_run = False
    context.is_offline = lambda _host: False
    context.pve.listed_vms = [row]
    context.pve.vm = Mock(side_effect=lambda *_: other)
    return survey


@pytest.mark.parametrize(
    ("other", "commands"),
    [
        pytest.param(vm(**STOPPED), ["qm set 900 --onboot 0"], id="starts with its host"),
        pytest.param(vm(), ["qm stop 900 && qm set 900 --onboot 0"], id="running"),
        pytest.param(CLONE, ["qm set 900 --onboot 0"], id="clone with a new UUID"),
        pytest.param(vm({"onboot": "0"}, **STOPPED), [], id="stays off"),
        pytest.param(vm({"onboot": "0"}, qmpstatus="prelaunch", lock="backup"), [], id="off, and being backed up"),
        pytest.param(vm({"template": "1"}, **STOPPED), [], id="template"),
        pytest.param(STRANGER, [], id="node of another cluster"),
    ],
)
def test_copy_under_another_name_is_reported_if_it_can_run(tmp_path, other, commands):
    findings = find_duplicate_vms(survey_with(tmp_path, other))

    assert [finding.problem.cure.splitlines()[-1].strip() for finding in findings] == commands


def test_vm_of_another_cluster_is_read_once_a_day_but_a_dry_run_remembers_nothing(tmp_path):
    survey = survey_with(tmp_path, STRANGER)
    context = survey.context
    reads = []

    for is_dry_run, wait_s in ((True, 0), (False, 0), (False, 120), (False, DAY_S)):
        context.is_dry_run = is_dry_run
        context.clock.advance(wait_s)
        assert list(find_duplicate_vms(survey)) == []
        reads.append(context.pve.vm.call_count)

    assert reads == [1, 2, 2, 3]


def test_vm_that_is_deleted_meanwhile_or_has_no_tag_is_no_copy(tmp_path):
    deleted = survey_with(tmp_path, vm())
    deleted.context.pve.vm.side_effect = NotThere("GET", "gone", status=500)
    untagged = survey_with(tmp_path, vm(), ROW._replace(tags=frozenset()))

    assert [*find_duplicate_vms(deleted), *find_duplicate_vms(untagged)] == []
    assert untagged.context.pve.vm.call_count == 0


def test_vm_that_is_listed_without_a_name_is_no_copy_of_itself(tmp_path):
    assert list(find_duplicate_vms(survey_with(tmp_path, vm(), ROW._replace(vmid=vm().vmid, name="")))) == []
