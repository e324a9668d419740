"""The rollback of VM_OPTIONS does not take a device of the host from notes, which others may edit."""

import pytest

from homelab.model.settings import VmOption
from homelab.vm_manager.power.option_writer import roll_back_options
from unit.builders import STOPPED, vm
from unit.contexts import context
from unit.vm_manager.one_vm import OneVm


@pytest.mark.parametrize(("is_trusted", "device"), [(True, "01:00"), (False, "02:00")], ids=["seen", "from-notes"])
def test_previous_device_is_restored_only_if_this_run_has_seen_it(is_trusted, device):
    found = vm({"hostpci0": "02:00"}, **STOPPED)
    pve = OneVm(found)
    run = context(pve)
    options = [VmOption("hostpci0", "02:00", "VM_OPTIONS_1")]

    roll_back_options(run, found, options, {"hostpci0": "01:00", "memory": "4096"}, is_trusted=is_trusted)

    assert (pve.values["hostpci0"], pve.values["memory"]) == (device, "4096")
    assert any("keeps its new hostpci0" in warning for warning in run.report.warnings) is not is_trusted
