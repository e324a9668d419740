"""Who is to blame for a failed start, and how to control a VM that HA manages or that is in use."""

import pytest

from homelab.clients.proxmox.errors import has_external_cause
from homelab.errors import InUse
from homelab.vm_manager.power.downtime import require_control
from unit.builders import vm


@pytest.mark.parametrize(
    ("failure", "is_on_host"),
    [
        ("hookscript error for 101 on pre-start: command '/gpu.sh 101 pre-start' failed: exit code 1", True),
        ("PCI device mapping not found for 'gpu'", True),
        ("USB Mapping invalid (hardware probably changed): usb device '1a86:7523' not found", True),
        ("no pci device info for device '0000:01:00.0'", True),
        ("cannot prepare PCI pass-through, IOMMU not present", True),
        ("can't unbind/bind PCI group to VFIO '0000:01:00.0'", True),
        ("Directory ID media does not exist.", True),
        ("could not activate storage 'tank', zfs error: cannot import 'tank': no such pool available", True),
        ("can't activate LV '/dev/pve/vm-101-disk-0'", True),
        ("got no worker upid - start worker failed", True),
        ("kvm: -drive file=/images/101/vm-101-disk-0.qcow2: qcow2: Image is corrupt", False),
        ("MAX 8 vcpus allowed per VM on this node", False),
    ],
)
def test_failed_start_is_blamed_on_the_host_if_a_rebuild_cannot_help(failure, is_on_host):
    assert has_external_cause(failure) is is_on_host


@pytest.mark.parametrize(
    ("verb", "status", "line"),
    [
        ("restart", "running", "qm reboot 107"),
        ("restart", "stopped", "ha-manager set vm:107 --state started"),
        ("start", "stopped", "ha-manager set vm:107 --state started"),
        ("stop", "running", "ha-manager set vm:107 --state stopped"),
    ],
)
def test_advice_for_an_ha_resource_is_one_command(verb, status, line):
    with pytest.raises(InUse) as refusal:
        require_control(vm(is_ha_managed=True, status=status), verb)

    assert [text.strip() for text in refusal.value.cure.splitlines()[1:]] == [line]


@pytest.mark.parametrize(
    ("found", "why", "advice"),
    [
        (vm(lock="snapshot"), "it is locked (snapshot)", "qm unlock 107"),
        (vm({"tags": "homelab;homelab-unfinished"}), "its creation or rebuild is not finished", "plan k3s-vm-pve1"),
    ],
    ids=["locked", "unfinished"],
)
def test_vm_that_other_work_has_a_claim_on_is_not_stopped(found, why, advice):
    with pytest.raises(InUse, match="cannot stop VM k3s-vm-pve1") as refusal:
        require_control(found, "stop")

    assert refusal.value.why == why
    assert advice in refusal.value.cure
