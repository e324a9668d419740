"""Neither a new VM nor its removal after a failed start costs a disk or a backup that existed before it."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import TaskFailed, TimedOut
from homelab.model import ImageOnNode, VolumeRow
from homelab.model.settings import VmOption
from homelab.vm_manager.predecessor import protect_earlier_backups
from homelab.vm_manager.provision import create_vm
from homelab.vm_manager.vmids import VmidPool
from unit.builders import SPEC, STOPPED, STORAGE, vm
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


OLD, LAST, ON_USB = (
    VolumeRow(f"{storage}:backup/vzdump-qemu-107-{day}.vma", "backup", 1, 107, changed_at=day)
    for storage, day in (("nas", 2), ("nas", 3), ("usb", 1))
)
NIGHTLY = LAST._replace(volume="nas:backup/vzdump-qemu-107-2027_01_05-01_00_00-homelab-5d1c07aa.vma.zst")


def with_backups(rows):
    pve = Mock(Proxmox)
    pve.storages.return_value = [STORAGE._replace(name=name, content=frozenset({"backup"})) for name in ("nas", "usb")]
    pve.storage_content.side_effect = lambda _node, storage, **_: [row for row in rows if row.storage == storage]
    return pve


@pytest.mark.parametrize(
    ("vmid", "rows", "protected"),
    [
        pytest.param(107, [OLD, LAST, ON_USB], [LAST, ON_USB], id="the last one on each storage"),
        pytest.param(107, [OLD, LAST._replace(is_protected=True)], [], id="already protected"),
        pytest.param(107, [OLD, NIGHTLY], [OLD], id="no job prunes homelab's own"),
        pytest.param(108, [LAST], [], id="another VMID"),
        pytest.param(0, [LAST], [], id="VMID is free to choose"),
    ],
)
def test_backups_that_the_new_vm_would_push_out_are_protected(vmid, rows, protected):
    pve = with_backups(rows)

    assert protect_earlier_backups(context(pve), SPEC._replace(vmid=vmid)) == []

    assert [call.args[1] for call in pve.protect_backup.call_args_list] == [row.volume for row in protected]


def test_backup_that_cannot_be_protected_is_a_warning_and_the_next_one_is_still_tried():
    pve = with_backups([LAST, ON_USB])
    pve.protect_backup.side_effect = [TimedOut("PUT content", "no answer"), None]

    (problem,) = protect_earlier_backups(context(pve), SPEC._replace(vmid=107))

    assert f"{LAST.volume} --protected 1" in problem.cure
    assert pve.protect_backup.call_count == 2
