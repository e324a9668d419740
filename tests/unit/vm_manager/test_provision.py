"""A new VM that does not start is removed, unless that would delete a disk that existed before it."""

from unittest.mock import Mock

import pytest

from homelab.errors import TaskFailed
from homelab.model import ImageOnNode
from homelab.model.settings import VmOption
from homelab.vm_manager.provision import VmidPool, create_vm
from unit.builders import SPEC, STOPPED, vm
from unit.contexts import context
from unit.vm_manager.one_vm import OneVm


@pytest.mark.parametrize(
    ("disk", "events"), [("tank:300", ["delete"]), ("tank:vm-107-disk-5", [])], ids=["new-disk", "existing-disk"]
)
def test_vm_that_does_not_start_is_kept_if_it_has_an_existing_disk(disk, events):
    pve = OneVm(vm({"tags": "homelab;homelab-unfinished"}, **STOPPED))
    pve.create_vm = Mock()
    pve.start_vm = Mock(side_effect=TaskFailed("start of VM 107", "out of memory"))
    spec = SPEC._replace(options=(VmOption("scsi1", disk, "VM_OPTIONS_1"),))

    with pytest.raises(TaskFailed, match="out of memory"):
        create_vm(context(pve), spec, ImageOnNode("local:import/noble.qcow2", needs_root=False), VmidPool(pve))

    assert pve.events == events
