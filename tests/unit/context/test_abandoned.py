"""What becomes of a VM that was given up, once its host responds again."""

from unittest.mock import Mock

import pytest

from homelab.context import abandoned
from homelab.errors import Unreachable
from homelab.report import Report
from homelab.state import abandoned_vms
from homelab.state.abandoned_vms import AbandonedVm
from unit.builders import OTHER_UUID, STOPPED, UUID, vm

RECORD = AbandonedVm("k3s-vm-pve1", "pve1", 107, UUID, may_have_data=False)


def review(state_dir, answer):
    """Return the VMs that may still exist and the warnings, if Proxmox gives this answer about the VM."""
    abandoned_vms.save(state_dir, [RECORD])
    pve = Mock(links={"pve1": Mock()}, **{"vm.side_effect": [answer]})
    report = Report()
    remaining = abandoned.review(pve, None, state_dir, report, is_dry_run=False)
    return remaining, [one.problem for one in report.run_warnings]


def test_vm_that_cannot_be_read_stays_abandoned(tmp_path):
    remaining, warnings = review(tmp_path, Unreachable("pve1", "no answer"))

    assert remaining == {("pve1", 107)}
    assert abandoned_vms.load(tmp_path) == [RECORD]
    assert not warnings


def test_record_is_dropped_once_another_vm_has_the_vmid(tmp_path):
    remaining, warnings = review(tmp_path, vm({"smbios1": f"uuid={OTHER_UUID}"}))

    assert not remaining
    assert abandoned_vms.load(tmp_path) == []
    assert not warnings


@pytest.mark.parametrize(
    ("returned", "precautions"),
    [(vm({"onboot": "0"}), ["qm stop 107"]), (vm({"onboot": "0"}, **STOPPED), [])],
    ids=["running", "stopped"],
)
def test_warning_about_a_returned_vm_has_only_the_precautions_that_it_needs(tmp_path, returned, precautions):
    _, (warning,) = review(tmp_path, returned)

    assert [line.strip() for line in warning.cure.splitlines() if "qm " in line] == precautions
    assert "delete-vm pve1 107" in warning.cure
