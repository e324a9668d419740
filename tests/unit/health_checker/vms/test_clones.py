"""A VM whose notes name another VM, which cannot be read."""

import re
from unittest.mock import Mock

import pytest

from homelab.context.vm_inventory import VmInventory
from homelab.errors import Interrupted, NotThere, Unreachable
from homelab.health_checker.vms.clones import find_clone_problem
from homelab.model import VmRow
from homelab.model.vm_record import DataDisk, VmRecord
from homelab.state import vm_notes
from unit.builders import OTHER_UUID, vm

NOTES = vm_notes.render_notes(VmRecord(vm().config, data_disk=DataDisk("local-zfs:vm-200-disk-1", 1_600_000_000)))
SUSPECT = vm({"description": NOTES})


ORIGINAL = vm({"description": NOTES, "smbios1": f"uuid={OTHER_UUID}"}).config


def check(original, name="original", names=("original",)):
    pve = Mock(**{"vm_config.side_effect": [original]})
    return find_clone_problem(pve, SUSPECT, VmInventory((VmRow(200, "pve2", name),)), names)


def test_vm_is_a_copy_if_the_original_has_the_same_notes():
    assert "is a copy of original" in check(ORIGINAL).what


@pytest.mark.parametrize(
    ("name", "steps"),
    [
        pytest.param("k3s-vm-pve2", ["erases", "qm destroy"], id="original has a block of its own"),
        pytest.param("broken", ["mv /etc/pve", "erases", "qm destroy"], id="original was renamed"),
        pytest.param("k3s-vm-pve1", ["mv /etc/pve", "erases", "qm destroy"], id="VMID_n has chosen the copy"),
    ],
)
def test_copy_that_may_replace_its_original_is_kept_first(name, steps):
    cure = check(ORIGINAL, name, {"k3s-vm-pve1", "k3s-vm-pve2"}).cure

    assert re.findall("mv /etc/pve|erases|qm destroy", cure) == steps


def test_vm_may_be_a_copy_if_the_original_cannot_be_read():
    assert "may be a copy of VM 200" in check(Unreachable("pve2", "no route")).what


def test_vm_is_no_copy_if_the_original_has_just_been_deleted():
    assert check(NotThere("VM 200", "it does not exist", status=500)) is None


def test_ctrl_c_is_not_reported_as_a_possible_copy():
    with pytest.raises(Interrupted):
        check(Interrupted("interrupted"))
