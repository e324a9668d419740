"""What the answers to a test write lead to."""

from unittest.mock import Mock

import pytest

from homelab.assessment.open_problems import is_worth_showing, select_recorded
from homelab.errors import Failed
from homelab.health_checker.findings.read_only_disks import find_read_only_disks
from homelab.model import RunResult
from homelab.model.health import Health
from support.fake_shell import FakeShell, done
from unit.builders import config, k3s_cluster, k3s_node, vm
from unit.surveys import survey_of

TWO_DISKS = {"scsi1": "local-zfs:vm-107-disk-1,serial=homelab-data,size=32G"}
ON_OS = "touch: cannot touch '/var/tmp/.homelab-write-check': "
ON_DATA = "touch: cannot touch '/var/lib/homelab/data/.homelab-write-check': "


def check(stderr, found=None):
    lines = []

    def respond(line, _):
        lines.append(line)
        return done("", stderr, int(bool(stderr))) if "touch" in line else done("")

    survey = survey_of(found or vm(TWO_DISKS), k3s=k3s_cluster(k3s_node("k3s-vm-pve1")))
    survey.context.is_dry_run = False
    survey.k3s.guests = Mock(session=Mock(return_value=FakeShell(respond)))
    return find_read_only_disks(survey), lines


@pytest.mark.parametrize(
    ("stderr", "disks"),
    [
        (f"{ON_DATA}Read-only file system\n", "data disk"),
        (f"sudo: unable to resolve host vm\n{ON_OS}Input/output error\n", "OS disk"),
        (f"{ON_OS}Read-only file system\n{ON_DATA}Read-only file system\n", "OS disk and its data disk"),
    ],
)
def test_disk_that_refuses_the_write_is_named_with_its_cure(stderr, disks):
    (finding,), _ = check(stderr)

    assert (finding.problem.what, finding.is_failure) == (f"k3s-vm-pve1 cannot write to its {disks}", False)
    assert finding.problem.cure.endswith("restart k3s-vm-pve1")


def test_test_file_is_deleted_again():
    findings, lines = check("", vm())

    assert findings == []
    assert lines[-1].endswith("rm -f /var/tmp/.homelab-write-check")


@pytest.mark.parametrize("stderr", [f"{ON_DATA}No space left on device\n", "sudo: a password is required\n"])
def test_any_other_error_leaves_the_result_unknown(stderr):
    with pytest.raises(Failed):
        check(stderr)


def test_vm_that_is_being_backed_up_is_not_asked():
    assert check("", vm(lock="backup")) == ([], [])


@pytest.mark.parametrize(("uptime_s", "is_shown"), [(3600, True), (60, False)])
def test_status_shows_the_finding_of_the_schedule_until_the_vm_is_restarted(uptime_s, is_shown):
    findings, _ = check(f"{ON_DATA}Read-only file system\n")
    survey = survey_of(vm(uptime_s=uptime_s))
    survey.context.configure_mock(result=RunResult(), config=config())

    (recorded,) = select_recorded(Health(tuple(findings)), ())

    assert is_worth_showing(recorded, survey) is is_shown
